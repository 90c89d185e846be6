//! The flags of `trireme restore`.

use backup::source::RestoreSource;
use host_base::Consent;
use host_config::options::Options;

/// The flags of `trireme restore`.
#[derive(clap::Args, Clone, Debug)]
#[command(mut_arg("file", |file| file.required_unless_present("roll_back")))]
pub struct RestoreFlags {
    /// The backup or the point in time to restore.
    #[command(flatten)]
    pub source: RestoreSource,
    /// Only verify the backup and this host, and show what would happen. Nothing is changed, and the other masters
    /// may still run.
    #[arg(long, visible_alias = "dry-run")]
    pub check: bool,
    /// Do not ask for confirmation before a master's state is replaced, as with --yes.
    #[arg(short, long)]
    pub force: bool,
    /// Take back the last restore on this host, whether it was finished or interrupted.
    #[arg(long, conflicts_with_all = ["file", "to_time", "check"])]
    pub roll_back: bool,
    /// Continue even if the backup belongs to a different cluster than the one this host is, or was last, a master
    /// of.
    #[arg(long)]
    pub other_cluster: bool,
    /// Consent to changes of the host.
    #[command(flatten)]
    pub consent: Consent,
    /// The options of the host.
    #[command(flatten)]
    pub options: Options,
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        flags: RestoreFlags,
    }

    #[test]
    fn only_a_roll_back_needs_no_backup() {
        let parse = |line: &str| Command::try_parse_from(line.split(' ')).map(|command| command.flags);
        assert!(parse("restore --roll-back --force").unwrap().roll_back);
        assert!(parse("restore --check /root/saved").unwrap().check);
        assert!(parse("restore --to-time 15m -f").unwrap().force);
        for line in ["restore", "restore --check", "restore --roll-back /root/saved"] {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}
