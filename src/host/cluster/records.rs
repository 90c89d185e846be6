//! ConfigMaps in kube-system that several masters change at the same time.

use std::collections::BTreeMap;

use host_base::{Error, Result};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, Client, api::PostParams};

fn api(client: &Client) -> Api<ConfigMap> {
    Api::namespaced(client.clone(), "kube-system")
}

async fn get(client: &Client, name: &str) -> Result<ConfigMap> {
    let found = api(client).get_opt(name).await;
    Ok(found.map_err(Error::api(format!("read the ConfigMap kube-system/{name}")))?.unwrap_or_default())
}

/// The data of a ConfigMap; empty if it does not exist.
pub async fn read(client: &Client, name: &str) -> Result<BTreeMap<String, String>> {
    Ok(get(client, name).await?.data.unwrap_or_default())
}

/// Changes the data of a ConfigMap, or creates it. `change` is called again after a conflict.
pub async fn update(
    client: &Client,
    name: &str,
    mut change: impl FnMut(&mut BTreeMap<String, String>),
) -> Result<()> {
    loop {
        let mut map = get(client, name).await?;
        change(map.data.get_or_insert_default());
        let written = match map.metadata.name.replace(name.into()) {
            Some(_) => api(client).replace(name, &PostParams::default(), &map).await,
            None => api(client).create(&PostParams::default(), &map).await,
        };
        match written {
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            done => {
                return done.map(drop).map_err(Error::api(format!("write the ConfigMap kube-system/{name}")));
            }
        }
    }
}
