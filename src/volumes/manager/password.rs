//! Changes of the bucket's password, which must open the volumes' backups before it becomes the cluster's.

use backup::{
    password,
    shared::{self, Take},
};
use host_base::{Error, Result};
use host_config::components::Host;
use machine::sources;
use tokio::runtime::Handle;

use super::restic::series::Repositories;

/// Makes the content of this master's password file the cluster's password. An interrupted call is completed by the next.
pub fn change(host: &Host, handle: &Handle) -> Result<()> {
    shared::sync(host, Take::Edited, handle)?;
    let new = password::read(sources::own_options().backup.password_file())?;
    handle.block_on(async { Repositories::open().await?.add_password(&new).await })?;
    shared::set_password(host, &new, handle)?;
    let former = shared::former_passwords();
    handle.block_on(async { Repositories::open().await?.remove_passwords(&former).await }).map_err(|error| {
        Error::Refused(format!(
            "the new password is in effect, but a former one still opens the volumes' backups: run this command again. {}",
            error.with_cause()
        ))
    })
}

/// Makes this master's password the cluster's, unless the volumes' backups refuse it. A restored store may have one that
/// was replaced since.
pub fn adopt(host: &Host, handle: &Handle) -> Result<()> {
    let Some(own) = shared::differing_password()? else { return Ok(()) };
    let is_later = handle.block_on(async { Repositories::open().await?.accepts(&own).await })?;
    if is_later { shared::set_password(host, &own, handle) } else { Ok(()) }
}
