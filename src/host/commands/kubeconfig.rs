//! `trireme kubeconfig`: issues a kubeconfig for a user or a program.

use std::path::PathBuf;

use admin::Mode;

use crate::{Error, Result, cluster::api::endpoint, commands::init, config::components::HostPaths};

/// The flags of `trireme kubeconfig`.
#[derive(clap::Args, Clone, Debug)]
pub struct KubeconfigFlags {
    /// User name, as used in RBAC bindings.
    pub user: String,
    /// Group of the user, as used in RBAC bindings (repeatable). The group system:masters has full access.
    #[arg(long)]
    pub group: Vec<String>,
    /// File to write, with mode 0600 [default: standard output].
    #[arg(long)]
    pub out: Option<PathBuf>,
    /// Name or address of the API in the kubeconfig [default: the endpoint that the hosts use].
    #[arg(long, value_name = "HOST[:PORT]")]
    pub endpoint: Option<String>,
}

/// Creates a kubeconfig with a client certificate that is valid for a year.
pub(crate) fn kubeconfig(flags: &KubeconfigFlags) -> Result<String> {
    let config = HostPaths::standard().config;
    let pki = config.join("pki");
    if !pki.join("ca.key").try_exists().map_err(Error::file("read", &pki))? {
        return Err(Error::Refused("only masters have the CA key: run this on a master".into()));
    }
    if flags.user.trim().is_empty() {
        return Err(Error::Refused("the user name is empty".into()));
    }
    let url = match &flags.endpoint {
        Some(given) => init::endpoint(Some(given), [0, 0, 0, 0].into())?,
        None => endpoint(&config)?,
    };
    crate::config::keys::check_usable(&pki, false)?;
    let made = admin::user(&pki, &url, &flags.user, &flags.group)?;
    let mut text = made.to_yaml();
    if flags.endpoint.is_some() {
        // The API server's certificate may lack the given name, but always has the name `kubernetes`.
        let line = "    certificate-authority-data:";
        text = text.replacen(line, &format!("    tls-server-name: kubernetes\n{line}"), 1);
    }
    match &flags.out {
        None => Ok(text),
        Some(file) => {
            admin::write(file, &text, Mode::Secret)?;
            Ok(format!("Wrote {} for the user {}. It is valid for a year.\n", file.display(), flags.user))
        }
    }
}
