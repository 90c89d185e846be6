//! `trireme kubeconfig`: a way in for a person or a program.

use std::path::PathBuf;

use admin::Mode;

use crate::{Error, Result, cluster::api::endpoint, commands::init, config::components::Places};

/// The flags of `trireme kubeconfig`.
#[derive(clap::Args, Clone, Debug)]
pub struct KubeconfigFlags {
    /// The user's name, as bindings of roles have it.
    pub user: String,
    /// A group of the user, as bindings of roles have it; repeat the flag for several. system:masters may do anything.
    #[arg(long)]
    pub group: Vec<String>,
    /// The file to write, for its owner only. By default the standard output.
    #[arg(long)]
    pub out: Option<PathBuf>,
    /// The API's name or address, if the user reaches it by another one than hosts do.
    #[arg(long, value_name = "HOST[:PORT]")]
    pub endpoint: Option<String>,
}

/// Makes a kubeconfig with a client certificate that lives for a year.
pub(crate) fn kubeconfig(flags: &KubeconfigFlags) -> Result<String> {
    let config = Places::standard().config;
    let pki = config.join("pki");
    if !pki.join("ca.key").try_exists().map_err(Error::file("read", &pki))? {
        return Err(Error::Refused("only a master can vouch for users: type this on one".into()));
    }
    if flags.user.trim().is_empty() {
        return Err(Error::Refused("a user needs a name".into()));
    }
    let url = match &flags.endpoint {
        Some(given) => init::endpoint(Some(given), [0, 0, 0, 0].into())?,
        None => endpoint(&config)?,
    };
    let made = admin::user(&pki, &url, &flags.user, &flags.group)?;
    let mut text = made.to_yaml();
    if flags.endpoint.is_some() {
        // The API server's certificate does not have the other name, and always has this one.
        let line = "    certificate-authority-data:";
        text = text.replacen(line, &format!("    tls-server-name: kubernetes\n{line}"), 1);
    }
    match &flags.out {
        None => Ok(text),
        Some(file) => {
            admin::write(file, &text, Mode::Secret)?;
            Ok(format!("{} is for {}, for a year.\n", file.display(), flags.user))
        }
    }
}
