//! The objects that a new cluster gets, and the setting `disable`, which takes some of them away.
//!
//! Invariants:
//! - A part changes only when the setting does, so an operator's own edits stay.
//! - An add-on's object of the same name is neither changed nor deleted.

use host_base::{Error, Result, os::address};
use host_config::settings::{Part, Settings};
use k8s_openapi::api::{
    apps::v1::Deployment,
    core::v1::{PodSpec, Service},
    storage::v1::StorageClass,
};
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, Patch, PatchParams, Preconditions},
};
use machine::images;
use meta::rules::storage::LOCAL_PROVISIONER;
use serde_json::json;

use crate::{
    api::create_missing,
    info::{self, ClusterInfo},
};

/// The RBAC rules. Upgrades apply them again, because they may have grown.
pub const RBAC: &str = include_str!("../../../../deploy/addons/bootstrap.yaml");
/// The StorageClass with standbys. Upgrades add it too.
pub const REPLICATED: &str = include_str!("../../../../deploy/addons/replicated.yaml");
/// The default StorageClass.
const STORAGE: &str = include_str!("../../../../deploy/addons/storage.yaml");
const LOCAL_PATH: &str = include_str!("../../../../deploy/addons/local-path.yaml");
/// Cluster DNS, for the default Service network and domain.
const DNS: &str = include_str!("../../../../deploy/addons/dns.yaml");
/// Makes cluster DNS forward external names to the nodes' name servers.
const DNS_FORWARD: &str = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: kube-dns, namespace: kube-system}\n\
    data: {forward: /etc/resolv.conf}\n---\n";
const DNS_NAME: &str = "kube-dns";
const DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";

/// The manifests of a new cluster.
pub fn manifests(settings: &Settings, has_resolver: bool) -> Vec<String> {
    let is_on = |part| !settings.disable.contains(&part);
    let mark = |is_default: bool| format!("{DEFAULT_CLASS}: \"{is_default}\"");
    let mut all = vec![
        RBAC.into(),
        STORAGE.replace(&mark(true), &mark(is_on(Part::DefaultStorageClass))),
        REPLICATED.into(),
    ];
    all.extend(is_on(Part::Dns).then(|| dns(settings, has_resolver)));
    all.extend(is_on(Part::LocalPath).then(|| LOCAL_PATH.into()));
    all
}

/// The forwarding ConfigMap comes first, because DNS reads it only at startup.
fn dns(settings: &Settings, has_resolver: bool) -> String {
    let usual = Settings::default();
    let address = |settings: &Settings| format!("clusterIP: {}", settings.dns_address());
    let domain = |settings: &Settings| {
        let bind = if settings.dns_address().is_ipv6() { "\", \"--bind-address=::" } else { "" };
        format!("--domain={}{bind}", settings.cluster_domain)
    };
    let forward = if has_resolver { DNS_FORWARD } else { "" };
    forward.to_owned()
        + &DNS.replace(&address(&usual), &address(settings)).replace(&domain(&usual), &domain(settings))
}

/// Whether a pod is of Trireme's DNS. CoreDNS has the same label.
pub fn runs_dns(pod: &PodSpec) -> bool {
    pod.containers.iter().any(|container| container.image.as_deref() == Some(images::DNS))
}

/// The parts that differ from their setting.
pub fn pending(info: &ClusterInfo) -> Vec<Part> {
    info.settings
        .iter()
        .flat_map(|settings| settings.disable.symmetric_difference(&info.disabled))
        .copied()
        .collect()
}

/// Switches each pending part, even after another has failed, and returns the first error.
pub async fn follow(client: &Client, info: &ClusterInfo) -> Result<()> {
    let Some(settings) = &info.settings else { return Ok(()) };
    let mut done = Ok(());
    for part in pending(info) {
        let switched = switch(client, settings, part).await;
        done = done.and(switched);
    }
    done
}

/// Brings a part to its setting, and records that.
async fn switch(client: &Client, settings: &Settings, part: Part) -> Result<()> {
    let failed = Error::api(format!("switch the built-in part {}", part.name()));
    let is_on = !settings.disable.contains(&part);
    match (part, is_on) {
        (Part::Dns, true) => create_missing(client, &dns(settings, address::has_resolver())).await?,
        (Part::Dns, false) => remove_dns(client).await.map_err(failed)?,
        (Part::DefaultStorageClass, _) => mark_default(client, is_on).await.map_err(failed)?,
        (Part::LocalPath, true) => create_missing(client, LOCAL_PATH).await?,
        (Part::LocalPath, false) => remove_class(client, "local-path").await.map_err(failed)?,
        // The controller manager reads the setting.
        (Part::LoadBalancer, _) => {}
    }
    let record = |info: &mut ClusterInfo| {
        info.disabled.remove(&part);
        info.disabled.extend((!is_on).then_some(part));
    };
    info::update(client, record).await.map(drop)
}

/// The Deployment is deleted last, because it shows that the Service is Trireme's.
async fn remove_dns(client: &Client) -> kube::Result<()> {
    let services = Api::<Service>::namespaced(client.clone(), "kube-system");
    let deployments = Api::<Deployment>::namespaced(client.clone(), "kube-system");
    let service = services.get_opt(DNS_NAME).await?;
    let is_ours = |found: &Deployment| found.spec.iter().flat_map(|spec| &spec.template.spec).any(runs_dns);
    let Some(deployment) = deployments.get_opt(DNS_NAME).await?.filter(is_ours) else { return Ok(()) };
    if let Some(service) =
        service.filter(|found| !found.labels().contains_key("app.kubernetes.io/managed-by"))
    {
        services.delete(DNS_NAME, &only(&service)).await?;
    }
    deployments.delete(DNS_NAME, &only(&deployment)).await.map(drop)
}

async fn mark_default(client: &Client, is_default: bool) -> kube::Result<()> {
    let classes = Api::<StorageClass>::all(client.clone());
    if own_class(&classes, "local").await?.is_some() {
        let patch =
            Patch::Merge(json!({"metadata": {"annotations": {DEFAULT_CLASS: is_default.to_string()}}}));
        classes.patch("local", &PatchParams::default(), &patch).await?;
    }
    Ok(())
}

async fn remove_class(client: &Client, name: &str) -> kube::Result<()> {
    let classes = Api::<StorageClass>::all(client.clone());
    if let Some(class) = own_class(&classes, name).await? {
        classes.delete(name, &only(&class)).await?;
    }
    Ok(())
}

async fn own_class(classes: &Api<StorageClass>, name: &str) -> kube::Result<Option<StorageClass>> {
    Ok(classes.get_opt(name).await?.filter(|class| class.provisioner == LOCAL_PROVISIONER))
}

/// The deletion of this object, and not of its replacement.
fn only(object: &impl ResourceExt) -> DeleteParams {
    DeleteParams::background().preconditions(Preconditions { uid: object.uid(), resource_version: None })
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn dns_follows_the_settings() {
        let service_network = "172.21.0.0/24".parse().unwrap();
        let settings =
            Settings { service_network, cluster_domain: "example.test".into(), ..Settings::default() };
        let all = manifests(&settings, false).concat();
        assert!(all.contains("clusterIP: 172.21.0.10\n") && all.contains("--domain=example.test"), "{all}");
    }

    #[test]
    fn dns_forwards_where_the_host_has_a_name_server() {
        let objects = |has_resolver| -> Vec<Value> {
            let all = manifests(&Settings::default(), has_resolver).join("\n---\n");
            all.split("\n---\n").map(|text| serde_saphyr::from_str(text).unwrap()).collect()
        };
        let place = |objects: &[Value], kind: &str| {
            objects.iter().position(|one| one["kind"] == kind && one["metadata"]["name"] == "kube-dns")
        };
        assert_eq!(place(&objects(false), "ConfigMap"), None);
        let all = objects(true);
        let (map, dns) = (place(&all, "ConfigMap").unwrap(), place(&all, "Deployment").unwrap());
        assert!(map < dns, "a pod that starts before it would never forward");
        assert_eq!(all[map]["data"], json!({"forward": "/etc/resolv.conf"}));
        assert_eq!(all[map]["metadata"]["namespace"], all[dns]["metadata"]["namespace"]);
        let variables = all[dns]["spec"]["template"]["spec"]["containers"][0]["env"].as_array().unwrap();
        let forward = variables.iter().find(|one| one["name"] == "DNS_FORWARD").unwrap();
        let source = json!({"name": "kube-dns", "key": "forward", "optional": true});
        assert_eq!(forward["valueFrom"]["configMapKeyRef"], source);
    }

    #[test]
    fn a_new_cluster_lacks_its_disabled_parts() {
        let parts = [
            (Part::Dns, "kind: Deployment"),
            (Part::DefaultStorageClass, "class: \"true\""),
            (Part::LocalPath, "local-path"),
        ];
        for (disabled, _) in parts {
            let all =
                manifests(&Settings { disable: [disabled].into(), ..Settings::default() }, true).concat();
            assert!(
                parts.iter().all(|(part, text)| all.contains(text) == (*part != disabled)),
                "{disabled:?}"
            );
        }
    }

    #[test]
    fn a_part_is_pending_until_its_switch_is_recorded() {
        let mut info = ClusterInfo::new("https://api.test", "", &Default::default());
        info.settings = Some(Settings { disable: [Part::LocalPath].into(), ..Settings::default() });
        info.disabled = [Part::Dns].into();
        assert_eq!(pending(&info), [Part::Dns, Part::LocalPath]);
        info.disabled.insert(Part::LocalPath);
        assert_eq!(pending(&info), [Part::Dns]);
    }
}
