//! The stored plan of an unfinished `trireme change`.

use host_base::{Error, Result};
use host_config::change::Plan;
use kube::Client;
use serde_json::json;

use crate::{info::CHANGE, records};

const KEY: &str = "plan";

pub async fn read(client: &Client) -> Result<Option<Plan>> {
    let text = records::read(client, CHANGE).await?.remove(KEY);
    let plan = text.map(|text| serde_json::from_str(&text)).transpose();
    plan.map_err(Error::api(format!("parse the ConfigMap kube-system/{CHANGE}")))
}

pub async fn write(client: &Client, plan: &Plan) -> Result<()> {
    records::update(client, CHANGE, |data| *data = [(KEY.into(), json!(plan).to_string())].into()).await
}
