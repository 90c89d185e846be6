//! Limits of the Batch service.

use super::{Store, check, put};
use prost::Message;
use raft::etcd::pb::{
    self,
    batch::{TxnsRequest, batch_client::BatchClient},
};
use tonic::{Code, Status};

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_has_few_transactions_and_each_has_its_own_limits() {
    let store = Store::start("http", "--max-request-bytes 1000").await;
    let mut client = BatchClient::new(store.channel());
    let txn = |bytes: usize| {
        let request = Some(pb::request_op::Request::RequestPut(put("k", bytes)));
        pb::TxnRequest { success: vec![pb::RequestOp { request }], ..Default::default() }
            .encode_to_vec()
            .into()
    };
    let too_many = client.txns(TxnsRequest { txns: vec![txn(1); 33] }).await;
    check(too_many, Code::InvalidArgument, "too many transactions in a batch: 33, at most 32");
    let malformed = client.txns(TxnsRequest { txns: vec![txn(1), vec![0xff].into()] }).await;
    assert_eq!(malformed.unwrap_err().code(), Code::InvalidArgument);
    let answer = client.txns(TxnsRequest { txns: [900, 1000, 900].map(txn).into() }).await.unwrap();
    let results: Vec<Result<_, _>> = answer.into_inner().results.into_iter().map(Into::into).collect();
    let [first, large, last]: [Result<pb::TxnResponse, Status>; 3] = results.try_into().unwrap();
    check(large, Code::InvalidArgument, "etcdserver: request is too large");
    assert_eq!([first, last].map(|done| done.unwrap().header.unwrap().revision), [2, 3]);
}
