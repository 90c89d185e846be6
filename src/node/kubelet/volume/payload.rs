//! Volumes whose files come from the API: ConfigMaps, Secrets, service account tokens, certificates and the downward
//! API. Secrets, tokens and keys are written only to tmpfs.

use std::{collections::BTreeMap, fs, os::unix::fs::MetadataExt};

use k8s_openapi::api::core::v1::{
    DownwardAPIVolumeFile, EmptyDirVolumeSource, KeyToPath, PodCertificateProjection,
    ServiceAccountTokenProjection, VolumeProjection,
};
use volume_node::os::tree::GroupAccess;

use super::{
    atomic::{self, File, Files},
    certificates,
    files::make_dir,
    memory,
    ownership::{self, group},
    setup::{Mounted, Setup},
    trust, users,
};
use crate::{
    Error,
    error::Result,
    pod_keys::Credential,
    podspec::{downward, find, namespace, resources, spec},
};

/// Default file mode.
const DEFAULT_MODE: i32 = 0o644;
/// Default lifetime of a token, in seconds.
const DEFAULT_TOKEN_SECONDS: i64 = 3600;

fn file(content: Vec<u8>, own: Option<i32>, default: Option<i32>) -> File {
    let mode = u32::try_from(own.or(default).unwrap_or(DEFAULT_MODE)).unwrap_or(0o644) & 0o7777;
    File { content, mode, owner: None }
}

#[derive(Clone, Copy)]
enum Kind {
    ConfigMap,
    Secret,
}

/// A reference to a ConfigMap or Secret.
struct Reference<'a> {
    kind: Kind,
    name: &'a str,
    items: Option<&'a [KeyToPath]>,
    optional: Option<bool>,
}

/// The keys of a ConfigMap or Secret.
struct Object {
    data: BTreeMap<String, Vec<u8>>,
    is_immutable: bool,
}

impl Reference<'_> {
    async fn get(&self, setup: &Setup<'_>) -> Result<Option<Object>> {
        let (cluster, space) = (&setup.context.cluster, namespace(setup.pod));
        Ok(match self.kind {
            Kind::ConfigMap => cluster.config_map(space, self.name).await?.map(|map| {
                let text = map.data.into_iter().flatten().map(|(key, value)| (key, value.into_bytes()));
                let binary = map.binary_data.into_iter().flatten().map(|(key, value)| (key, value.0));
                Object { data: text.chain(binary).collect(), is_immutable: map.immutable == Some(true) }
            }),
            Kind::Secret => cluster.secret(space, self.name).await?.map(|secret| {
                let data = secret.data.into_iter().flatten().map(|(key, value)| (key, value.0));
                Object { data: data.collect(), is_immutable: secret.immutable == Some(true) }
            }),
        })
    }

    /// Adds the selected keys to `files`, and returns whether the object is immutable.
    async fn add(&self, setup: &Setup<'_>, default: Option<i32>, files: &mut Files) -> Result<bool> {
        let (kind, no_key) = match self.kind {
            Kind::ConfigMap => ("configmap", "configmap references non-existent config key"),
            Kind::Secret => ("secret", "references non-existent secret key"),
        };
        let missing =
            |text: String| if self.optional == Some(true) { Ok(()) } else { Err(Error::Volume(text)) };
        let Some(object) = self.get(setup).await? else {
            return missing(format!("{kind} \"{}\" not found", self.name)).map(|()| false);
        };
        let items = self.items.unwrap_or_default();
        for item in items {
            match object.data.get(&item.key) {
                Some(value) => files.insert(&item.path, file(value.clone(), item.mode, default))?,
                None => missing(format!("{no_key}: {}", item.key))?,
            }
        }
        for (key, value) in object.data.into_iter().filter(|_| items.is_empty()) {
            files.insert(&key, file(value, None, default))?;
        }
        Ok(object.is_immutable)
    }
}

/// Writes the files, and creates the mount points of volumes that containers mount inside this one.
fn finish(setup: &Setup<'_>, files: &Files, live: bool) -> Result<Mounted> {
    let (directory, group) = (&setup.directory, group(setup.pod));
    atomic::write(directory, files, group)?;
    let points = users::nested_mount_points(setup.pod, &setup.volume.name).into_iter();
    for point in points.map(|point| directory.join(point)).filter(|point| !point.exists()) {
        fs::create_dir_all(&point).map_err(Error::file("create the mount point", &point))?;
        ownership::apply(directory, group, GroupAccess::Read)?;
    }
    Ok(Mounted { live, ..setup.mounted(true) })
}

fn in_memory(setup: &Setup<'_>) -> Result<()> {
    make_dir(&setup.directory, 0o777)?;
    let size = memory::size(&EmptyDirVolumeSource::default(), &spec(setup.pod), &setup.context.allocatable);
    memory::tmpfs(&setup.directory, size)
}

pub(super) async fn config_map(setup: Setup<'_>) -> Result<Mounted> {
    let (source, mut files) = (setup.volume.config_map.clone().unwrap_or_default(), Files::default());
    let (name, items, optional) = (source.name.as_str(), source.items.as_deref(), source.optional);
    let reference = Reference { kind: Kind::ConfigMap, name, items, optional };
    let is_immutable = reference.add(&setup, source.default_mode, &mut files).await?;
    make_dir(&setup.directory, 0o777)?;
    finish(&setup, &files, !is_immutable)
}

pub(super) async fn secret(setup: Setup<'_>) -> Result<Mounted> {
    let (source, mut files) = (setup.volume.secret.clone().unwrap_or_default(), Files::default());
    let (name, items) = (source.secret_name.as_deref().unwrap_or_default(), source.items.as_deref());
    let reference = Reference { kind: Kind::Secret, name, items, optional: source.optional };
    let is_immutable = reference.add(&setup, source.default_mode, &mut files).await?;
    in_memory(&setup)?;
    finish(&setup, &files, !is_immutable)
}

pub(super) async fn downward_api(setup: Setup<'_>) -> Result<Mounted> {
    let (source, mut files) = (setup.volume.downward_api.clone().unwrap_or_default(), Files::default());
    fields(&setup, source.items.as_deref().unwrap_or_default(), source.default_mode, &mut files)?;
    in_memory(&setup)?;
    finish(&setup, &files, true)
}

fn fields(
    setup: &Setup<'_>,
    items: &[DownwardAPIVolumeFile],
    default: Option<i32>,
    files: &mut Files,
) -> Result<()> {
    let spec = spec(setup.pod);
    for item in items {
        let value = if let Some(field) = &item.field_ref {
            downward::field(setup.pod, &field.field_path, setup.ips, &setup.context.host.ips)
        } else if let Some(field) = &item.resource_field_ref {
            let name = field.container_name.as_deref().unwrap_or_default();
            let container =
                find(&spec, name).ok_or_else(|| Error::Volume(format!("container {name} not found")))?;
            let divisor = field.divisor.as_ref().map_or("1", |divisor| divisor.0.as_str());
            resources::field(&spec, container, &field.resource, divisor, &setup.context.allocatable)
        } else {
            None
        };
        let value =
            value.ok_or_else(|| Error::Volume(format!("cannot resolve the field for {}", item.path)))?;
        files.insert(&item.path, file(value.into_bytes(), item.mode, default))?;
    }
    Ok(())
}

pub(super) async fn projected(setup: Setup<'_>) -> Result<Mounted> {
    let source = setup.volume.projected.clone().unwrap_or_default();
    let (mut files, mut problems) = (Files::default(), Vec::new());
    for (index, part) in source.sources.iter().flatten().enumerate() {
        match project(&setup, index, part, source.default_mode, &mut files).await {
            Err(Error::Volume(text)) if !problems.contains(&text) => problems.push(text),
            Ok(()) | Err(Error::Volume(_)) => {}
            Err(error) => return Err(error),
        }
    }
    match problems.as_slice() {
        [] => in_memory(&setup).and_then(|()| finish(&setup, &files, true)),
        [only] => Err(Error::Volume(only.clone())),
        several => Err(Error::Volume(format!("[{}]", several.join(", ")))),
    }
}

async fn project(
    setup: &Setup<'_>,
    index: usize,
    part: &VolumeProjection,
    default: Option<i32>,
    files: &mut Files,
) -> Result<()> {
    if let Some(map) = &part.config_map {
        let (name, items, optional) = (map.name.as_str(), map.items.as_deref(), map.optional);
        Reference { kind: Kind::ConfigMap, name, items, optional }.add(setup, default, files).await?;
    }
    if let Some(secret) = &part.secret {
        let (name, items, optional) = (secret.name.as_str(), secret.items.as_deref(), secret.optional);
        Reference { kind: Kind::Secret, name, items, optional }.add(setup, default, files).await?;
    }
    if let Some(downward) = &part.downward_api {
        fields(setup, downward.items.as_deref().unwrap_or_default(), default, files)?;
    }
    if let Some(projection) = &part.service_account_token {
        files.insert(&projection.path, token(setup, projection, default).await?)?;
    }
    if let Some(source) = &part.cluster_trust_bundle {
        let anchors = trust::anchors(&*setup.context.cluster, source).await?;
        files.insert(&source.path, file(anchors.into_bytes(), None, default))?;
    }
    if let Some(source) = &part.pod_certificate {
        certificate(setup, index, source, default, files).await?;
    }
    Ok(())
}

/// Adds the files of a pod's certificate. Like a token, its key is private if the pod names its readers.
async fn certificate(
    setup: &Setup<'_>,
    index: usize,
    source: &PodCertificateProjection,
    default: Option<i32>,
    files: &mut Files,
) -> Result<()> {
    let paths = [&source.credential_bundle_path, &source.key_path, &source.certificate_chain_path];
    let contents =
        match certificates::get(setup.context, setup.pod, (&setup.volume.name, index), source).await {
            Ok(Credential { key, chain }) => {
                [[key.as_str(), &chain].concat(), key, chain].map(String::into_bytes)
            }
            // After a restart of the kubelet, only the volume has the last certificate. Its other files are still refreshed.
            Err(error) => {
                let read = |path: &Option<String>| {
                    path.as_ref().map_or(Some(Vec::new()), |path| fs::read(setup.directory.join(path)).ok())
                };
                let [Some(bundle), Some(key), Some(chain)] = paths.map(read) else { return Err(error) };
                certificates::report(setup.context, setup.pod, &error);
                [bundle, key, chain]
            }
        };
    let owner = users::common_user(setup.pod);
    let is_private = owner.is_some() || group(setup.pod).is_some();
    paths
        .into_iter()
        .zip(contents)
        .filter_map(|(path, content)| Some((path.as_ref()?, content)))
        .try_for_each(|(path, content)| {
            files.insert(
                path,
                if is_private { File { content, mode: 0o600, owner } } else { file(content, None, default) },
            )
        })
}

/// A token is private if the pod names its readers, by a common `runAsUser` or by an fsGroup.
async fn token(
    setup: &Setup<'_>,
    projection: &ServiceAccountTokenProjection,
    default: Option<i32>,
) -> Result<File> {
    let life = projection.expiration_seconds.unwrap_or(DEFAULT_TOKEN_SECONDS);
    let audience = projection.audience.as_deref().filter(|audience| !audience.is_empty());
    let content = setup.context.cluster.token(setup.pod, audience, life).await?.into_bytes();
    let owner = users::common_user(setup.pod);
    // A token that everybody can read stays so, because a running container may depend on that.
    let is_public =
        fs::metadata(setup.directory.join(&projection.path)).is_ok_and(|old| old.mode() & 0o4 != 0);
    let is_private = (owner.is_some() || group(setup.pod).is_some()) && !is_public;
    Ok(if is_private { File { content, mode: 0o600, owner } } else { file(content, None, default) })
}
