//! The printed state of a cluster: the table of `trireme dev status`, and a line for each change.

use std::io::Write;

/// The elected parts: the store, and the holders of two Leases.
pub(crate) const ROLES: [&str; 3] = ["store", "scheduler", "controller manager"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// It has not been ready yet.
    Starting,
    Ready,
    NotReady,
    Paused,
    Restarting,
    Killed,
    /// It has ended without a command of `trireme dev`.
    Exited,
}

impl State {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Ready => "ready",
            Self::NotReady => "not ready",
            Self::Paused => "paused",
            Self::Restarting => "restarting",
            Self::Killed => "killed",
            Self::Exited => "down",
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Row {
    pub(crate) name: String,
    pub(crate) state: State,
    pub(crate) pid: Option<u32>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct View {
    pub(crate) masters: Vec<Row>,
    /// The name of the ready master that leads, for each of [`ROLES`].
    pub(crate) leaders: [Option<String>; 3],
}

impl View {
    pub(crate) fn table(&self) -> String {
        let line = |cells: [&str; 4]| {
            let [name, state, pid, roles] = cells;
            format!("{name:<8}{state:<12}{pid:<9}{roles}").trim_end().to_owned() + "\n"
        };
        let row = |Row { name, state, pid }: &Row| {
            let led =
                ROLES.into_iter().zip(&self.leaders).filter(|(_, leader)| leader.as_ref() == Some(name));
            let roles = Vec::from_iter(led.map(|(role, _)| role)).join(", ");
            line([name, state.name(), &pid.map(|pid| pid.to_string()).unwrap_or_default(), &roles])
        };
        line(["MASTER", "STATE", "PID", "LEADS"]) + &String::from_iter(self.masters.iter().map(row))
    }

    /// Takes over a newer view, and describes the changes. A leader is remembered until another is elected.
    pub(crate) fn update(&mut self, new: Self) -> Vec<String> {
        let changed = self.masters.iter().zip(&new.masters).filter(|(old, new)| old.state != new.state);
        let mut lines =
            Vec::from_iter(changed.map(|(_, new)| format!("{} is {}", new.name, new.state.name())));
        self.masters = new.masters;
        for ((role, known), leader) in ROLES.into_iter().zip(&mut self.leaders).zip(new.leaders) {
            if let Some(leader) = leader.filter(|leader| known.as_ref() != Some(leader)) {
                let former = known.as_ref().map(|former| format!(" (was {former})")).unwrap_or_default();
                lines.push(format!("{leader} leads the {role}{former}"));
                *known = Some(leader);
            }
        }
        lines
    }
}

/// Prints a line to standard error, which may be a terminal that was closed.
pub(crate) fn say(line: &str) {
    let _ = std::io::stderr().write_all(format!("{line}\n").as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(first: State, leaders: [&str; 3]) -> View {
        let row =
            |name: &str, state| Row { name: name.into(), state, pid: (state != State::Killed).then_some(7) };
        let leaders = leaders.map(|name| (!name.is_empty()).then(|| name.into()));
        View { masters: vec![row("m1", first), row("m2", State::Ready)], leaders }
    }

    #[test]
    fn each_change_is_reported_once() {
        let mut known = view(State::Ready, ["m1", "m2", ""]);
        assert_eq!(known.update(view(State::Killed, ["", "", ""])), ["m1 is killed"]);
        let elected = view(State::Killed, ["m2", "m2", "m2"]);
        assert_eq!(
            known.update(elected.clone()),
            ["m2 leads the store (was m1)", "m2 leads the controller manager"]
        );
        assert!(known.update(elected).is_empty());
    }

    #[test]
    fn the_table_names_the_leaders() {
        assert_eq!(
            view(State::Killed, ["m2", "", "m2"]).table(),
            "MASTER  STATE       PID      LEADS\nm1      killed\nm2      ready       7        store, controller manager\n"
        );
    }
}
