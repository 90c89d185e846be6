//! The documents that an S3 service sends. Their XML namespace is ignored: Google's has its own, and some have none.

use serde::Deserialize;

/// A response's root element.
#[derive(Debug, Deserialize)]
pub(super) enum Document {
    #[serde(rename = "ListBucketResult")]
    Page(Page),
    #[serde(rename = "InitiateMultipartUploadResult")]
    Initiated {
        #[serde(rename = "UploadId")]
        id: String,
    },
    #[serde(rename = "CompleteMultipartUploadResult")]
    Completed {},
    Error(Refusal),
}

/// A part of a listing.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Page {
    pub(super) contents: Vec<Listed>,
    pub(super) common_prefixes: Vec<Common>,
    pub(super) is_truncated: Option<bool>,
    pub(super) next_continuation_token: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Listed {
    pub(super) key: String,
    pub(super) size: Option<u64>,
    pub(super) last_modified: Option<String>,
}

/// A subfolder, in a listing with a delimiter.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Common {
    pub(super) prefix: String,
}

/// An error. Its other elements are left out, because they may quote the request.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Refusal {
    pub(super) code: String,
    pub(super) message: String,
}

pub(super) fn parse(text: &str) -> Option<Document> {
    quick_xml::de::from_str(text).ok()
}
