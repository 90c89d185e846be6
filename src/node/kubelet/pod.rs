//! Runs one pod: `view` reads its state from the runtime, `machine` decides what to do (pure), `driver` does it, and
//! `status` computes its API status (pure).

pub mod clock;
pub mod cri_config;
pub mod driver;
pub(crate) mod events;
pub mod images;
pub mod machine;
pub mod probe;
pub mod status;
pub mod view;
