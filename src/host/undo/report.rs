//! The text of a plan. Names and fields come from users, so control characters are replaced.

use jiff::Timestamp;

use super::{
    object::Id,
    state::{Action, Step},
    volumes,
};

/// Returns `text` as one line.
pub fn line(text: &str) -> String {
    text.trim_end().replace(char::is_control, "?") + "\n"
}

/// A table with a row for each step.
pub fn table(steps: &[&Step]) -> String {
    let width = steps.iter().map(|step| step.id.to_string().len()).max().unwrap_or_default();
    let row = |step: &&Step| {
        let action = match step.action {
            Action::Protect => "protect",
            Action::Restore => "restore",
            Action::Revert => "revert",
            Action::Skip => "skip",
        };
        line(&format!("  {action:<8} {:<width$}  {}", step.id, step.detail))
    };
    steps.iter().map(row).collect()
}

/// The command that undoes the changes of these objects.
pub fn command(namespace: &str, since: Timestamp, ids: &[&Id]) -> String {
    let names: Vec<String> = ids.iter().map(ToString::to_string).collect();
    let names = shlex::try_join(names.iter().map(String::as_str)).unwrap_or_default();
    format!("trireme undo --namespace {namespace} --since {since} {names}")
}

/// The warning about volumes and snapshot contents that are about to be deleted.
pub fn urgent(protections: &[&Step]) -> String {
    if protections.is_empty() {
        return String::new();
    }
    let commands =
        protections.iter().map(|step| line(&format!("  {}", volumes::retain_command(step.past.head()))));
    format!(
        "URGENT: data still exist that are deleted as soon as their pods end or restart. Do not remove finalizers. \
         Undo their deletion now, or keep the data with:\n\n{}\n",
        commands.collect::<String>()
    )
}
