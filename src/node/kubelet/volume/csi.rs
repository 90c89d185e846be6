//! Builds the CSI requests for a pod's volume; `crate::csi` calls the driver.
//!
//! If the driver requires attachment, a volume is mounted only after the node's status lists it as attached and in
//! use.

use std::{collections::HashMap, sync::Arc, time::Duration};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use client::EventType;
use jiff::Timestamp;
use k8s_openapi::api::{
    core::v1::{
        CSIPersistentVolumeSource, Node, PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec,
        SecretReference,
    },
    storage::v1::{CSIDriver, CSIDriverSpec},
};
use meta::rules::storage::{attachment_name, csi_volume, requires_attach};
use serde_json::{Value, json};
use tokio::time::Instant;
use tonic::Code;

use super::{
    claim::{self, Reference},
    ownership::{self, group},
    setup::{Mounted, Setup},
};
use crate::{
    Error,
    csi::{
        Capability, Driver, MountRequest, expansion,
        proto::{VolumeCapability, volume_capability},
        record::Record,
    },
    error::Result,
    podspec::{name, namespace, spec, uid},
};
use volume_capability::{AccessType, access_mode::Mode};

/// The directory of CSI volumes, below a pod's `volumes` or `volumeDevices`.
pub(super) const PLUGIN: &str = "kubernetes.io~csi";

type StringMap = HashMap<String, String>;

/// Timeout for attaching a volume. After it the pod gets an event, and the wait starts again.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(123);
/// Polling interval of the node's status during that wait.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The key of the service account tokens in a volume's context or secrets.
const TOKENS_KEY: &str = "csi.storage.k8s.io/serviceAccount.tokens";
/// Default lifetime of a token, in seconds.
const DEFAULT_TOKEN_SECONDS: i64 = 3600;

fn failure<T>(text: impl Into<String>) -> Result<T> {
    Err(Error::Volume(text.into()))
}

/// The spec of the driver's CSIDriver, or upstream's defaults where there is none.
fn policy(driver: Option<&CSIDriver>) -> CSIDriverSpec {
    driver.map(|driver| driver.spec.clone()).unwrap_or_default()
}

/// Checks that the driver supports this volume lifecycle mode.
fn check_mode(driver: &str, policy: &CSIDriverSpec, mode: &str) -> Result<()> {
    let only = ["Persistent".to_owned()];
    let modes = policy.volume_lifecycle_modes.as_deref().filter(|modes| !modes.is_empty()).unwrap_or(&only);
    if modes.iter().any(|known| known == mode) {
        Ok(())
    } else {
        failure(format!("volume mode \"{mode}\" not supported by driver {driver} (only supports {modes:?})"))
    }
}

/// A claim's volume with its driver and CSIDriver settings.
struct CsiVolume<'a> {
    driver: &'a Arc<Driver>,
    own: Option<&'a CSIDriver>,
    policy: CSIDriverSpec,
    source: &'a CSIPersistentVolumeSource,
    spec: PersistentVolumeSpec,
    capability: VolumeCapability,
    read_only: bool,
}

/// Sets up a CSI PersistentVolume.
pub(super) async fn persistent(
    setup: &Setup<'_>,
    reference: &Reference,
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
    source: &CSIPersistentVolumeSource,
) -> Result<Mounted> {
    let (csi, pod, read_only) = (&setup.context.csi, setup.pod, reference.read_only);
    let driver = csi.driver(&source.driver).await?;
    let own = setup.context.cluster.csi_driver(&source.driver).await;
    let policy = policy(own.as_deref());
    check_mode(&source.driver, &policy, "Persistent")?;
    let mount_options = Some(claim::mount_options(volume));
    let spec = PersistentVolumeSpec { mount_options, ..volume.spec.clone().unwrap_or_default() };
    let mut capability = capability(setup, &driver, &spec, source.fs_type.as_deref());
    if reference.is_device {
        capability.access_type = Some(AccessType::Block(volume_capability::BlockVolume {}));
    }
    let record = Record {
        driver_name: source.driver.clone(),
        volume_handle: source.volume_handle.clone(),
        spec_name: volume.metadata.name.clone().unwrap_or_default(),
        node_name: setup.context.config.node.clone(),
        volume_lifecycle_mode: "Persistent".into(),
        ..Record::default()
    };
    let disk =
        CsiVolume { driver: &driver, own: own.as_deref(), policy, source, spec, capability, read_only };
    let again = disk.policy.requires_republish == Some(true);
    let path = match csi.published(uid(pod), &record.spec_name).filter(|_| !again) {
        Some(path) => path,
        None => {
            let mut wanted = disk.mount_request(setup, record.clone()).await?;
            wanted.claim = Some((namespace(pod).to_owned(), reference.name.clone()));
            csi.mount(&driver, wanted).await?
        }
    };
    let fs_type = source.fs_type.as_deref().unwrap_or_default();
    let groups = !driver.has_capability(Capability::VolumeMountGroup)
        && applies_fs_group(&disk.policy, fs_type, &disk.spec);
    if groups && !read_only && !reference.is_device && !setup.has_run() {
        ownership::apply_by_policy(setup, &path).await?;
    }
    let grows = driver.has_capability(Capability::ExpandVolume);
    if grows
        && !read_only
        && let Some(bytes) = expansion::pending_size(claim, volume)
        && disk.expand(setup, &record, bytes).await?
    {
        setup.context.cluster.patch_claim_status(claim, &expansion::status_patch(claim, volume)).await?;
    }
    Ok(Mounted { path, managed: !read_only, live: again || grows, ..setup.mounted(read_only) })
}

impl CsiVolume<'_> {
    /// The request to mount the volume, once it is attached.
    async fn mount_request(&self, setup: &Setup<'_>, mut record: Record) -> Result<MountRequest> {
        let mut publish_context = StringMap::new();
        if requires_attach(self.own) {
            (record.attachment, publish_context) = wait_for_attach(setup, &record).await?;
        }
        let (pod_info, tokens) = pod_info_and_tokens(setup, &self.policy, false).await?;
        let mut publish_secrets = secrets(setup, self.source.node_publish_secret_ref.as_ref()).await?;
        publish_secrets.extend(tokens);
        Ok(MountRequest {
            pod: uid(setup.pod).to_owned(),
            record,
            claim: None,
            capability: self.capability.clone(),
            read_only: self.read_only,
            exclusive: modes(&self.spec).any(|mode| mode == "ReadWriteOncePod"),
            publish_context,
            attributes: texts(self.source.volume_attributes.iter().flatten()),
            pod_info,
            stage_secrets: secrets(setup, self.source.node_stage_secret_ref.as_ref()).await?,
            publish_secrets,
        })
    }

    /// Grows the file system to the volume's size. Returns `false` if the driver cannot do so in the volume's current
    /// state, which does not keep the pod from starting.
    async fn expand(&self, setup: &Setup<'_>, record: &Record, bytes: i64) -> Result<bool> {
        let (context, pod) = (setup.context, setup.pod);
        let secrets = secrets(setup, self.source.node_expand_secret_ref.as_ref()).await?;
        let done =
            context.csi.expand(self.driver, uid(pod), record, self.capability.clone(), bytes, secrets).await;
        let volume = &record.spec_name;
        let (kind, reason, text) = match &done {
            Ok(()) => {
                let text = format!("MountVolume.NodeExpandVolume succeeded for volume {volume:?}");
                (EventType::Normal, "FileSystemResizeSuccessful", text)
            }
            Err(Error::Driver { text, code: Code::FailedPrecondition }) => {
                let text = format!("MountVolume.NodeExpandVolume failed for volume {volume:?}: {text}");
                (EventType::Warning, "FileSystemResizeFailed", text)
            }
            Err(_) => return done.map(|()| false),
        };
        context.recorder.event(&client::reference(pod), kind, reason, text);
        Ok(done.is_ok())
    }
}

/// Sets up an inline ephemeral CSI volume.
pub(super) async fn inline(setup: Setup<'_>) -> Result<Mounted> {
    let source = setup.volume.csi.clone().unwrap_or_default();
    let (csi, pod) = (&setup.context.csi, setup.pod);
    let driver = csi.driver(&source.driver).await?;
    let policy = policy(setup.context.cluster.csi_driver(&source.driver).await.as_deref());
    check_mode(&source.driver, &policy, "Ephemeral")?;
    let read_only = source.read_only == Some(true);
    let (pod_info, tokens) = pod_info_and_tokens(&setup, &policy, true).await?;
    let secret = source.node_publish_secret_ref.map(|secret| SecretReference {
        name: Some(secret.name),
        namespace: Some(namespace(pod).to_owned()),
    });
    let mut publish_secrets = secrets(&setup, secret.as_ref()).await?;
    publish_secrets.extend(tokens);
    let once = PersistentVolumeSpec::default();
    let record = Record {
        driver_name: source.driver,
        volume_handle: inline_handle(uid(pod), &setup.volume.name),
        spec_name: setup.volume.name.clone(),
        node_name: setup.context.config.node.clone(),
        volume_lifecycle_mode: "Ephemeral".into(),
        ..Record::default()
    };
    let wanted = MountRequest {
        pod: uid(pod).to_owned(),
        record,
        claim: None,
        capability: capability(&setup, &driver, &once, source.fs_type.as_deref()),
        read_only,
        exclusive: false,
        publish_context: StringMap::new(),
        attributes: texts(source.volume_attributes.iter().flatten()),
        pod_info,
        stage_secrets: StringMap::new(),
        publish_secrets,
    };
    let path = csi.mount(&driver, wanted).await?;
    // For fsGroup, an inline volume counts as ReadWriteOnce.
    let own = PersistentVolumeSpec { access_modes: Some(vec!["ReadWriteOnce".into()]), ..once };
    let fs_type = source.fs_type.as_deref().unwrap_or_default();
    let groups =
        !driver.has_capability(Capability::VolumeMountGroup) && applies_fs_group(&policy, fs_type, &own);
    if groups && !read_only && !setup.has_run() {
        ownership::apply_by_policy(&setup, &path).await?;
    }
    let live = policy.requires_republish == Some(true);
    Ok(Mounted { path, managed: !read_only, live, ..setup.mounted(read_only) })
}

fn inline_handle(pod: &str, volume: &str) -> String {
    format!("csi-{}", meta::rules::storage::digest(format!("{pod}{volume}")))
}

fn texts<'a>(pairs: impl Iterator<Item = (&'a String, &'a String)>) -> StringMap {
    pairs.map(|(key, value)| (key.clone(), value.clone())).collect()
}

fn modes(volume: &PersistentVolumeSpec) -> impl Iterator<Item = &str> {
    volume.access_modes.iter().flatten().map(String::as_str)
}

/// The access mode and type of the volume in CSI form.
fn capability(
    setup: &Setup<'_>,
    driver: &Driver,
    volume: &PersistentVolumeSpec,
    fs_type: Option<&str>,
) -> VolumeCapability {
    let group = group(setup.pod).filter(|_| driver.has_capability(Capability::VolumeMountGroup));
    let mount = volume_capability::MountVolume {
        fs_type: fs_type.unwrap_or_default().to_owned(),
        mount_flags: volume.mount_options.clone().unwrap_or_default(),
        volume_mount_group: group.map(|group| group.to_string()).unwrap_or_default(),
    };
    let mode = access(modes(volume).next(), driver.has_capability(Capability::SingleNodeMultiWriter));
    VolumeCapability {
        access_type: Some(AccessType::Mount(mount)),
        access_mode: Some(volume_capability::AccessMode { mode: mode.into() }),
    }
}

/// Converts a Kubernetes access mode to a CSI one. `precise` is whether the driver has the
/// SINGLE_NODE_MULTI_WRITER capability.
fn access(mode: Option<&str>, precise: bool) -> Mode {
    match (mode, precise) {
        (Some("ReadOnlyMany"), _) => Mode::MultiNodeReaderOnly,
        (Some("ReadWriteMany"), _) => Mode::MultiNodeMultiWriter,
        (Some("ReadWriteOncePod"), true) => Mode::SingleNodeSingleWriter,
        (Some("ReadWriteOnce"), true) => Mode::SingleNodeMultiWriter,
        _ => Mode::SingleNodeWriter,
    }
}

/// Whether the kubelet applies the pod's fsGroup to the volume.
fn applies_fs_group(policy: &CSIDriverSpec, fs_type: &str, volume: &PersistentVolumeSpec) -> bool {
    match policy.fs_group_policy.as_deref() {
        Some("None") => false,
        Some("File") => true,
        _ => !fs_type.is_empty() && modes(volume).any(|mode| mode.starts_with("ReadWriteOnce")),
    }
}

async fn secrets(setup: &Setup<'_>, reference: Option<&SecretReference>) -> Result<StringMap> {
    let Some(reference) = reference else { return Ok(StringMap::new()) };
    let part = |text: &Option<String>| text.clone().unwrap_or_default();
    let (space, name) = (part(&reference.namespace), part(&reference.name));
    match setup.context.cluster.secret(&space, &name).await? {
        Some(secret) => {
            let data = secret.data.unwrap_or_default().into_iter();
            Ok(data.map(|(key, value)| (key, String::from_utf8_lossy(&value.0).into_owned())).collect())
        }
        None => failure(format!("secret {space}/{name} not found")),
    }
}

/// The pod information and tokens that the driver requests, split into volume context and secrets.
async fn pod_info_and_tokens(
    setup: &Setup<'_>,
    policy: &CSIDriverSpec,
    is_ephemeral: bool,
) -> Result<(StringMap, StringMap)> {
    let (pod, mut context, mut secrets) = (setup.pod, StringMap::new(), StringMap::new());
    if policy.pod_info_on_mount == Some(true) {
        let account = spec(pod).service_account_name.clone().unwrap_or_default();
        for (key, value) in [
            ("pod.name", name(pod)),
            ("pod.namespace", namespace(pod)),
            ("pod.uid", uid(pod)),
            ("serviceAccount.name", account.as_str()),
            ("ephemeral", if is_ephemeral { "true" } else { "false" }),
        ] {
            context.insert(format!("csi.storage.k8s.io/{key}"), value.to_owned());
        }
    }
    let mut tokens = serde_json::Map::new();
    for request in policy.token_requests.iter().flatten() {
        let audience = Some(request.audience.as_str()).filter(|audience| !audience.is_empty());
        let life = request.expiration_seconds.unwrap_or(DEFAULT_TOKEN_SECONDS);
        let token = setup.context.cluster.token(pod, audience, life).await?;
        let end = token_expiry(&token)
            .unwrap_or_else(|| Timestamp::now() + Duration::from_secs(life.unsigned_abs()));
        let end = end.strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
        tokens.insert(request.audience.clone(), json!({"token": token, "expirationTimestamp": end}));
    }
    if !tokens.is_empty() {
        let place = match policy.service_account_token_in_secrets {
            Some(true) => &mut secrets,
            _ => &mut context,
        };
        place.insert(TOKENS_KEY.to_owned(), Value::from(tokens).to_string());
    }
    Ok((context, secrets))
}

/// The expiration time in a token.
fn token_expiry(token: &str) -> Option<Timestamp> {
    let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
    let claims: Value = serde_json::from_slice(&claims).ok()?;
    Timestamp::from_second(claims["exp"].as_i64()?).ok()
}

/// Waits until the volume is attached to this node, and returns the attachment's name and publish context.
async fn wait_for_attach(setup: &Setup<'_>, record: &Record) -> Result<(String, StringMap)> {
    let context = setup.context;
    let volume = csi_volume(&record.driver_name, &record.volume_handle);
    context.csi.in_use.hold(&volume, uid(setup.pod));
    let name = attachment_name(&record.driver_name, &record.volume_handle, &context.config.node);
    let until = Instant::now() + ATTACH_TIMEOUT;
    while !context.node().is_some_and(|node| is_attached(&node, &volume)) {
        if Instant::now() >= until {
            return failure(format!(
                "timed out waiting for external-attacher of {} CSI driver to attach volume {} (VolumeAttachment {name})",
                record.driver_name, record.volume_handle
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let attachment = context.cluster.attachment(&name).await?;
    let attachment = attachment.filter(|one| one.metadata.deletion_timestamp.is_none());
    match attachment.and_then(|one| one.status).filter(|status| status.attached) {
        Some(status) => Ok((name, texts(status.attachment_metadata.iter().flatten()))),
        None => failure(format!("volume attachment {name} says that the volume is not attached")),
    }
}

/// Whether the volume is both attached and in use in one version of the node's status. The attach/detach controller
/// does not detach such a volume.
fn is_attached(node: &Node, volume: &str) -> bool {
    node.status.as_ref().is_some_and(|status| {
        status.volumes_in_use.iter().flatten().any(|name| name == volume)
            && status.volumes_attached.iter().flatten().any(|one| one.name == volume)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn access_modes_are_translated() {
        for (mode, plain, precise) in [
            (None, Mode::SingleNodeWriter, Mode::SingleNodeWriter),
            (Some("ReadWriteOnce"), Mode::SingleNodeWriter, Mode::SingleNodeMultiWriter),
            (Some("ReadWriteOncePod"), Mode::SingleNodeWriter, Mode::SingleNodeSingleWriter),
            (Some("ReadOnlyMany"), Mode::MultiNodeReaderOnly, Mode::MultiNodeReaderOnly),
            (Some("ReadWriteMany"), Mode::MultiNodeMultiWriter, Mode::MultiNodeMultiWriter),
        ] {
            assert_eq!((access(mode, false), access(mode, true)), (plain, precise), "{mode:?}");
        }
    }

    #[test]
    fn fs_group_policy_decides() {
        let check = |policy: Option<&str>, fs_type: &str, mode: &str, expect: bool| {
            let fs_group_policy = policy.map(str::to_owned);
            let policy = CSIDriverSpec { fs_group_policy, ..CSIDriverSpec::default() };
            let access_modes = Some(vec![mode.to_owned()]);
            let volume = PersistentVolumeSpec { access_modes, ..PersistentVolumeSpec::default() };
            assert_eq!(applies_fs_group(&policy, fs_type, &volume), expect, "{policy:?} {fs_type} {mode}");
        };
        check(None, "ext4", "ReadWriteOnce", true);
        check(None, "", "ReadWriteOnce", false);
        check(Some("ReadWriteOnceWithFSType"), "ext4", "ReadWriteMany", false);
        check(Some("ReadWriteOnceWithFSType"), "ext4", "ReadWriteOncePod", true);
        check(Some("File"), "", "ReadWriteMany", true);
        check(Some("None"), "ext4", "ReadWriteOnce", false);
    }

    #[test]
    fn a_volume_must_be_attached_and_in_use() {
        let check = |in_use: &[&str], attached: &[&str], expect: bool| {
            let attached: Vec<Value> =
                attached.iter().map(|name| json!({"name": name, "devicePath": ""})).collect();
            let status = json!({"volumesInUse": in_use, "volumesAttached": attached});
            let node = serde_json::from_value(json!({"metadata": {}, "status": status})).unwrap();
            assert_eq!(is_attached(&node, "v"), expect, "{in_use:?} {attached:?}");
        };
        check(&["v"], &["u", "v"], true);
        check(&["v"], &["u"], false);
        check(&["u"], &["v"], false);
    }

    #[test]
    fn token_expiry_is_parsed() {
        let token = format!("e30.{}.x", URL_SAFE_NO_PAD.encode(r#"{"exp": 1800000000}"#));
        assert_eq!(token_expiry(&token).unwrap().to_string(), "2027-01-15T08:00:00Z");
        assert_eq!(token_expiry("a-token"), None);
    }
}
