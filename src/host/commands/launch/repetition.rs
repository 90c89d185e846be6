//! Recognizes an `init`, `join` or `setup` that asks for what the host has already.

use cluster::{
    api::{connect_as_agent, shared_endpoint, within_timeout},
    membership::is_known_removed,
};
use host_base::{Error, Result};
use host_config::{options::Options, setup::Setup, table};
use machine::records::{journal::Entry, setup};
use tokio::runtime::Handle;

use super::{check, own_address, request::Request};

/// The setup of a host that belongs to a cluster, and is not on its way in or out.
pub(crate) fn member(handle: &Handle) -> Result<Option<Setup>> {
    if !setup::exists() || [Entry::Setup, Entry::Leave, Entry::Restore].into_iter().any(Entry::exists) {
        return Ok(None);
    }
    let setup = setup::read()?;
    own_address::refuse_copy(&setup, handle)?;
    let answer = handle.block_on(within_timeout(async {
        Ok(connect_as_agent(&setup.host).await?.apiserver_version().await)
    }));
    if is_known_removed(&setup) || matches!(answer, Ok(Err(kube::Error::Api(status))) if status.code == 401) {
        let why =
            "this host belongs to a cluster already, which no longer accepts it: run trireme reset first";
        return Err(Error::Refused(why.into()));
    }
    Ok(Some(setup))
}

/// Returns the command's result, or fails if the host differs from its flags and its file.
pub(crate) fn confirm(setup: &Setup, flags: &Options) -> Result<String> {
    let request = Request::new(flags)?;
    let refused = |why: String| {
        Error::Refused(format!("this host belongs to a cluster already, with other options: {why}"))
    };
    let settings = &setup.cluster.settings;
    let addresses = check::validate_addresses(&request.options, setup, shared_endpoint(setup)?.as_deref());
    if let Some(one) = addresses.first() {
        return Err(refused(format!("{} {}: {}", one.key, one.value, one.why)));
    }
    request.check_options(setup).map_err(|error| refused(error.to_string()))?;
    let changed =
        table::differences(settings, &flags.apply_to(settings)).pop().map(|one| one.key.name.into());
    match request.new_flag().or(changed) {
        Some(key) => {
            Err(refused(format!("to change {key}, put it into config.yaml, and run trireme config apply")))
        }
        None => Ok(format!("{} belongs to the cluster already. Nothing was changed.\n", setup.host.name)),
    }
}
