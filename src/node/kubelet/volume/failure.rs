//! The beginnings of the messages of `FailedMount` events, which name the step that has failed as Kubernetes does.

use crate::Error;

/// The failure of a step for a volume. An error that names its step already stays as it is.
pub(super) fn of_step(step: &str, volume: &str, error: Error) -> Error {
    match error {
        Error::Mount { .. } => error,
        _ => {
            Error::Mount { step: format!("{step} failed for volume \"{volume}\" "), source: Box::new(error) }
        }
    }
}

/// The failure to mount a volume or to write its files.
pub(super) fn of_setup(volume: &str, error: Error) -> Error {
    of_step("MountVolume.SetUp", volume, error)
}

/// The failure to find out what a pod's volume is.
pub(super) fn unprocessed(volume: &str, error: Error) -> Error {
    let lists =
        format!("unmounted volumes=[{volume}], unattached volumes=[], failed to process volumes=[{volume}]");
    Error::Mount { step: format!("Unable to attach or mount volumes: {lists}"), source: Box::new(error) }
}

/// The failure of a pod's volume whose type, or that of its PersistentVolume, is not supported.
pub(super) fn no_plugin(volume: &str, spec_name: &str) -> Error {
    let text = format!(
        "failed to get Plugin from volumeSpec for volume \"{spec_name}\" err=no volume plugin matched"
    );
    unprocessed(volume, Error::Volume(text))
}
