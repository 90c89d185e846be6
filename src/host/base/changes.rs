//! The part of a command that changes something. A dry run passes through the same code, and lists each change instead.
//!
//! Invariant: after its checks, a command changes things only in the closures that it gives to [`Changes`].

use std::cell::RefCell;

use crate::{DryRun, Result, StepProgress, Steps, consent};

/// Makes changes, or lists them. In a dry run, each method returns `None` for the result of its work.
pub struct Changes<'a> {
    pub steps: &'a Steps,
    /// The plan so far, in a dry run.
    listed: Option<RefCell<Vec<String>>>,
}

impl<'a> Changes<'a> {
    pub fn new(plan: DryRun, steps: &'a Steps) -> Self {
        Self { steps, listed: plan.dry_run.then(RefCell::default) }
    }

    /// A change that has a line of progress.
    pub fn step<T>(
        &self,
        name: &str,
        work: impl FnOnce(&mut StepProgress) -> Result<T>,
    ) -> Result<Option<T>> {
        self.make(name, || self.steps.step(name, work))
    }

    /// A change that is quick, or prints its own steps.
    pub fn make<T>(&self, name: &str, work: impl FnOnce() -> Result<T>) -> Result<Option<T>> {
        let Some(listed) = &self.listed else { return work().map(Some) };
        listed.borrow_mut().push(name.into());
        Ok(None)
    }

    /// Work that only serves the changes, such as the record by which a second run finishes them.
    pub fn unlisted(&self, work: impl FnOnce() -> Result<()>) -> Result<()> {
        if self.listed.is_some() { Ok(()) } else { work() }
    }

    /// Lists the actions of the last change's own plan. An action that an earlier change has is left out, because a real
    /// run would find it done.
    pub fn details(&self, actions: impl FnOnce() -> Result<Vec<String>>) -> Result<()> {
        let Some(listed) = &self.listed else { return Ok(()) };
        let mut lines = Vec::from_iter(actions()?.iter().map(|action| format!("  {action}")));
        lines.retain(|line| !listed.borrow().contains(line));
        listed.borrow_mut().extend(lines);
        Ok(())
    }

    /// Asks before a loss. A dry run only names it.
    pub fn confirm(&self, loss: &str, yes: bool) -> Result<()> {
        if self.listed.is_some() { crate::print(&format!("\n{loss}\n")) } else { consent::confirm(loss, yes) }
    }

    /// The command's result: that of `work`, or the plan.
    pub fn conclude(self, work: impl FnOnce() -> Result<String>) -> Result<String> {
        self.listed.map_or_else(work, |listed| Ok(DryRun::report(listed.into_inner())))
    }

    /// Like [`Self::conclude`], for work that is the last change.
    pub fn end_with(self, name: &str, work: impl FnOnce() -> Result<String>) -> Result<String> {
        let text = self.make(name, work)?;
        self.conclude(|| Ok(text.unwrap_or_default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dry_run_lists_what_a_real_one_does() {
        let run = |dry_run| {
            let steps = Steps::quiet();
            let changes = Changes::new(DryRun { dry_run }, &steps);
            let mut done = Vec::new();
            let mut work = |what| {
                done.push(what);
                Ok(())
            };
            changes.step("one", |_| work(1)).unwrap();
            changes.details(|| Ok(vec!["a".into()])).unwrap();
            changes.unlisted(|| work(2)).unwrap();
            changes.make("two", || work(3)).unwrap();
            changes.details(|| Ok(vec!["a".into(), "b".into()])).unwrap();
            (changes.end_with("three", || work(4).map(|()| "Done.".into())).unwrap(), done)
        };
        assert_eq!(run(false), ("Done.".into(), vec![1, 2, 3, 4]));
        assert_eq!(
            run(true),
            (DryRun::report(["one", "  a", "two", "  b", "three"].map(String::from)), vec![])
        );
    }
}
