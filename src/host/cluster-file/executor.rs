//! Performs a plan with the hosts' own commands, which check themselves and resume after an interruption.

use std::time::Duration;

use host_base::{
    Error, Result, Steps, parallel::in_parallel, printable, sha256_hex, ssh::quote, waiting::retry_blocking,
};
use host_config::{
    paths::{CONFIG, FLAGS, PASSWORD_FILE, UPGRADE_MARK},
    sources::APPLY_HEADER,
};
use pki::Mode;

use crate::{
    file::{ClusterFile, Entry, Keys, Role},
    kubeconfig::USER,
    package::Package,
    plan::{Action, Configuration, check_volumes},
    remote::Ssh,
    survey::{DNS_MARK, Site, Status, Survey, Volume, query},
};

const INSTALL: &str = include_str!("install.sh");
/// The time for which a master that the quorum needs waits for another one's restart.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Executor<'a> {
    pub(crate) file: &'a ClusterFile,
    pub(crate) survey: &'a Survey,
    pub(crate) ssh: &'a Ssh,
    pub(crate) steps: &'a Steps,
}

impl Executor<'_> {
    pub(crate) fn perform_all(&self, actions: &[Action<'_>]) -> Result<()> {
        let mut lead = self.survey.lead().map(|site| &site.entry);
        for action in actions {
            match action {
                Action::Create(site, _) => lead = Some(&site.entry),
                // All masters have joined by now.
                Action::Leave(_) => lead = lead.filter(|master| master.role == Role::Master),
                _ => {}
            }
            self.steps
                .step(&action.to_string(), |_| self.perform(action, lead.unwrap_or(self.file.a_master())))?;
        }
        Ok(())
    }

    fn perform(&self, action: &Action<'_>, lead: &Entry) -> Result<()> {
        match action {
            Action::SavePassword => {
                let saved = self.file.password().zip(self.survey.files.texts.get(PASSWORD_FILE));
                Ok(saved.into_iter().try_for_each(|(path, text)| pki::write(path, text, Mode::Secret))?)
            }
            Action::Send(sites) => {
                let send = |site: &&Site| {
                    self.survey
                        .files
                        .texts
                        .iter()
                        .try_for_each(|(place, text)| self.replace(site, place, text, ":", ":"))
                };
                in_parallel(sites, send).into_iter().collect()
            }
            Action::Copy(sites, _) => self.with_package(sites, |package, host| package.send(self.ssh, host)),
            Action::Install(sites, _) => {
                self.with_package(sites, |package, host| package.run(self.ssh, host, INSTALL))
            }
            Action::Create(site, keys) => self.configure(site, keys, "trireme init --yes"),
            Action::Join(sites) => self.join(sites, lead),
            Action::Decline(site, keys) => {
                self.configure(site, &site.facts.file.clone().into_iter().chain(keys.clone()).collect(), ":")
            }
            Action::Upgrade(sites, _) => {
                sites.iter().try_for_each(|site| self.wait_until_spared(site, lead))?;
                self.run(lead, &format!("touch {DNS_MARK}"), "")?;
                let script =
                    format!("touch {UPGRADE_MARK} && trireme upgrade --here $file && rm {UPGRADE_MARK}");
                self.with_package(sites, |package, host| package.run(self.ssh, host, &script))
            }
            Action::FinishUpgrade => {
                self.run(lead, &format!("trireme upgrade --finish; rm -f {DNS_MARK}"), "")
            }
            Action::Configure(batch) => {
                let apply = |Configuration { site, keys, publishes, .. }: &Configuration<'_>| {
                    self.wait_until_spared(site, lead)?;
                    let force = if *publishes { " --force" } else { "" };
                    // The plan has checked that the keys include the flags of that file.
                    self.configure(site, keys, &format!("rm -f {FLAGS}; trireme config apply{force}"))
                };
                in_parallel(batch, apply).into_iter().collect()
            }
            Action::Change(flags) => {
                let flags: Vec<String> = flags.iter().map(|flag| quote(flag)).collect();
                self.run(lead, &format!("trireme change --yes {}", flags.join(" ")), "")
            }
            Action::Leave(site) => {
                self.check_volumes(&site.name(), lead)?;
                self.run(&site.entry, "trireme leave --yes", "")
            }
            Action::Remove(name) => {
                self.check_volumes(name, lead)?;
                self.run(lead, &format!("trireme remove --force -- {}", quote(name)), "")
            }
            Action::WriteKubeconfig => {
                let text =
                    self.ssh.run(lead, &format!("trireme kubeconfig {USER} --group system:masters"), b"")?;
                Ok(pki::write(&self.file.kubeconfig, &text, Mode::Secret)?)
            }
        }
    }

    /// Shows only the script's warnings, because its other output may have a join command.
    fn run(&self, host: &Entry, script: &str, input: &str) -> Result<()> {
        for line in self.ssh.run(host, script, input.as_bytes())?.lines() {
            if let Some(at) = line.find("warning: ").or(line.find("note: ")) {
                self.steps.progress().note(&format!("{}: {}", host.address, printable(&line[at..])));
            }
        }
        Ok(())
    }

    fn with_package(
        &self,
        sites: &[&Site],
        work: impl Fn(&Package, &Entry) -> Result<()> + Sync,
    ) -> Result<()> {
        let Some(package) = &self.survey.package else { return Ok(()) };
        in_parallel(sites, |site| work(package, &site.entry)).into_iter().collect()
    }

    /// Replaces a host's `config.yaml`, and runs a command with it. The file of a member is checked first.
    fn configure(&self, site: &Site, keys: &Keys, command: &str) -> Result<()> {
        let yaml = serde_saphyr::to_string(keys).map_err(Error::api("encode config.yaml"))?;
        let text = format!("{APPLY_HEADER}\n{yaml}");
        let check = if site.setup().is_some() { "trireme config check $new >/dev/null" } else { ":" };
        self.replace(site, CONFIG, &text, check, command)
    }

    /// Replaces a private file if its successor `$new` passes `check`, and then runs `command`.
    fn replace(&self, site: &Site, file: &str, text: &str, check: &str, command: &str) -> Result<()> {
        let script = format!(
            "new={file}.new; trap 'rm -f $new' EXIT; mkdir -p ${{new%/*}}; read -r sum; (umask 077; cat >$new); \
             echo \"$sum  $new\" | sha256sum --check --quiet >&2; {check}; sync $new; mv $new {file}; {command}"
        );
        self.run(&site.entry, &script, &format!("{}\n{text}", sha256_hex(text.as_bytes())))
    }

    /// Joins hosts of one role, with a token that is then revoked.
    fn join(&self, sites: &[&Site], lead: &Entry) -> Result<()> {
        let (for_token, for_join) = match sites[0].entry.role {
            Role::Master => ("--master", ""),
            Role::Witness => ("--master", "--witness"),
            Role::Worker | Role::Removed => ("", ""),
        };
        let command = self.ssh.run(lead, &format!("trireme token create --ttl 1h {for_token}"), b"")?;
        // Other users can read command lines.
        let (command, key) = command.trim().split_once(" --certificate-key ").unwrap_or((&command, ""));
        let arguments = command.trim_start_matches("trireme join ");
        let script =
            format!("set -f; read -r key; TRIREME_CERTIFICATE_KEY=$key trireme join $(cat) --yes {for_join}");
        let joined = in_parallel(sites, |site| {
            self.configure(site, &site.entry.keys, ":")?;
            self.run(&site.entry, &script, &format!("{key}\n{arguments}"))
        });
        let token = arguments.split(' ').skip_while(|word| *word != "--token").nth(1).unwrap_or_default();
        let revoked = self.run(lead, &format!("trireme token revoke {}", quote(&format!("{token:.6}"))), "");
        joined.into_iter().chain([revoked]).collect()
    }

    fn wait_until_spared(&self, site: &Site, lead: &Entry) -> Result<()> {
        if site.entry.role == Role::Worker {
            return Ok(());
        }
        let look = || match query::<Status>(self.ssh, lead, "status") {
            Ok(status) => status.check_spared(&site.name()).map(Ok),
            Err(error) => Ok(Err(error)),
        };
        retry_blocking(QUORUM_TIMEOUT, Duration::from_secs(1), look)
            .map_err(|why| Error::Refused(format!("{} is not restarted, because {why}", site.name())))?
    }

    /// A claim may have got a volume there since the survey.
    fn check_volumes(&self, name: &str, lead: &Entry) -> Result<()> {
        let volumes: Vec<Volume> = query(self.ssh, lead, "volume list")?;
        check_volumes(&volumes, name)
            .map_err(|why| Error::Refused(format!("{name} is not removed, because {why}")))
    }
}
