//! Finds the errors in a host's configuration, each with its file and line.

mod files;
pub(crate) mod pool;
mod rules;
#[cfg(test)]
mod tests;

use std::fmt;

pub(crate) use files::missing_files;
use host_base::{Error, Result};
use host_config::{
    components::{COMPONENTS, Component},
    options::Options,
    paths::CONFIG,
    setup::Setup,
    sources::Sources,
};
use machine::sources;
use process::Limit;
pub(crate) use rules::{
    InvalidOption, validate_addresses, validate_against_routes, validate_against_settings,
};

use crate::launch::{command_line, facts::Facts};

/// Where an error is.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Location {
    /// In `config.yaml`, with the line if it is known.
    Config(Option<usize>),
    /// In a flag of the command, or in the default of an option.
    Option,
}

/// An error, with what to do about it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct ConfigError {
    pub(crate) location: Location,
    pub(crate) text: String,
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.location {
            Location::Config(Some(line)) => write!(f, "{CONFIG}, line {line}: {}", self.text),
            Location::Config(None) => write!(f, "{CONFIG}: {}", self.text),
            Location::Option => write!(f, "--{}", self.text),
        }
    }
}

impl InvalidOption {
    /// Converts this to a `ConfigError`. Its location is the line of `config.yaml` that sets the option or,
    /// if there is no such line, the command-line flag of the same name.
    pub(crate) fn locate(&self, sources: &Sources) -> ConfigError {
        let line = sources.line_of(self.key, &self.value);
        let location = line.map_or(Location::Option, |line| Location::Config(Some(line)));
        ConfigError { location, text: format!("{} {:?}: {}", self.key, self.value, self.why) }
    }
}

/// Validates a component's command line.
pub(crate) type Parser<'a> = &'a dyn Fn(&[String]) -> std::result::Result<(), String>;

/// Validates a command line with the component's own parser, without running the component.
pub(crate) fn parse_with_component(words: &[String]) -> std::result::Result<(), String> {
    run_parser(&["all", "--check"], words)
}

/// As [`parse_with_component`], and also refuses settings without effect. It is for an operator's new settings: a host
/// must start with those that it already has.
pub(crate) fn parse_strictly(words: &[String]) -> std::result::Result<(), String> {
    run_parser(&["all", "--check", "--strict"], words)
}

/// Fails if the kubelet would refuse its own files. Unlike the host's files, they have no last working version.
pub(crate) fn kubelet_files(setup: &Setup) -> Result<()> {
    let kubelet = COMPONENTS.iter().find(|one| one.program == "kubelet" && one.runs_on(&setup.host));
    let Some(kubelet) = kubelet else { return Ok(()) };
    let options = valid_options(setup);
    let file = setup.host.paths.kubelet_yaml();
    parse_strictly(&command_line::build(kubelet, setup, &options, &Facts::read(setup, &options, false)))
        .map_err(|why| Error::Refused(format!("the kubelet would not start with {}: {why}", file.display())))
}

/// The host's options, or none if its files have an error.
pub(crate) fn valid_options(setup: &Setup) -> Options {
    let sources =
        sources::read().ok().filter(|sources| validate(sources, setup, &parse_with_component).is_empty());
    sources.and_then(|sources| sources.options().ok()).unwrap_or_default()
}

fn run_parser(command: &[&str], words: &[String]) -> std::result::Result<(), String> {
    let program = std::env::current_exe().map_err(|error| format!("cannot find this program: {error}"))?;
    let words = Vec::from_iter(command.iter().copied().chain(words.iter().map(String::as_str)));
    let done = process::output(program, &words, Limit::BRIEF)
        .map_err(|error| host_base::Error::from(error).with_cause())?;
    let said = done.errors.lines().map(str::trim).take_while(|line| !line.starts_with("Usage:"));
    let said: Vec<&str> = said.filter(|line| !line.is_empty() && !line.starts_with("For more")).collect();
    match done.status.success() {
        true if done.bytes.is_empty() => Ok(()),
        true => Err("--help and --version would make the component exit".into()),
        false => Err(said.join(" ").trim_start_matches("error: ").to_owned()),
    }
}

/// Whether a [`Parser`] has rejected a flag's name, as opposed to its value. The component's parser runs in another
/// process, and clap exits with 2 for both, so only its message tells them apart.
pub(crate) fn is_unknown_flag(message: &str) -> bool {
    message.contains("unexpected argument")
}

/// The words of a [`Parser`]'s message, which are the only indication of the flag that it has rejected.
pub(crate) fn message_words(message: &str) -> impl Iterator<Item = &str> {
    message.split([' ', '\'', '=', ':', '['])
}

/// The options of `config.yaml`, or the parse error.
pub(crate) fn parse(sources: &Sources) -> std::result::Result<Options, ConfigError> {
    sources.options().map_err(|(line, text)| ConfigError { location: Location::Config(line), text })
}

/// All errors in the files of a host that is set up.
pub(crate) fn validate(sources: &Sources, setup: &Setup, parser: Parser<'_>) -> Vec<ConfigError> {
    match parse(sources) {
        Ok(options) => validate_options(&options, sources, setup, parser),
        Err(config_error) => vec![config_error],
    }
}

/// The errors of [`validate`] or, if there are none, the files that are missing.
pub(crate) fn validate_for_command(sources: &Sources, setup: &Setup, parser: Parser<'_>) -> Vec<ConfigError> {
    let found = validate(sources, setup, parser);
    match parse(sources) {
        Ok(options) if found.is_empty() => missing_files(&options, sources, setup),
        _ => found,
    }
}

/// Returns all errors in `options`, which come from `sources` or from flags. `setup` is the host's current
/// setup, or the planned one if the host is not set up yet.
pub(crate) fn validate_options(
    options: &Options,
    sources: &Sources,
    setup: &Setup,
    parser: Parser<'_>,
) -> Vec<ConfigError> {
    let invalid_options =
        rules::validate_values(options).into_iter().chain(rules::validate_against_setup(options, setup));
    let mut found: Vec<ConfigError> = invalid_options.map(|invalid| invalid.locate(sources)).collect();
    if found.is_empty() {
        found.extend(
            COMPONENTS.iter().filter_map(|one| validate_component(one, options, sources, setup, parser)),
        );
    }
    found
}

/// Fails with a list of errors, unless it is empty.
pub(crate) fn ensure_valid(config_errors: &[ConfigError]) -> Result<()> {
    if config_errors.is_empty() { Ok(()) } else { Err(to_error(config_errors)) }
}

pub(crate) fn to_error(config_errors: &[ConfigError]) -> Error {
    Error::Refused(format!(
        "the configuration is invalid, and nothing was changed:\n{}",
        format_errors(config_errors)
    ))
}

/// Formats errors, one per line.
pub(crate) fn format_errors(config_errors: &[ConfigError]) -> String {
    config_errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
}

/// Validates the flags that the file adds to a component. The error is located at the flag that the error
/// names.
fn validate_component(
    component: &Component,
    options: &Options,
    sources: &Sources,
    setup: &Setup,
    parser: Parser<'_>,
) -> Option<ConfigError> {
    let program = component.program;
    let given = operator_flags(program, options, sources);
    let first = given.first()?;
    let why = if given.iter().any(|(_, word)| word == "--") {
        "'--' is not a flag".to_owned()
    } else {
        let facts = Facts::read(setup, options, component.program == "store");
        parser(&command_line::build(component, setup, options, &facts)).err()?
    };
    let named = |word: &str| message_words(&why).any(|part| part == command_line::name(word).unwrap_or(word));
    let (location, _) = given.iter().find(|(_, word)| named(word)).unwrap_or(first);
    Some(ConfigError { location: location.clone(), text: format!("{program}-arg: {why}") })
}

/// The words that the file adds to a component's command line, each with its location.
fn operator_flags(program: &str, options: &Options, sources: &Sources) -> Vec<(Location, String)> {
    let key = format!("{program}-arg");
    let location = |word: &str| {
        sources.line_of(&key, word).map_or(Location::Option, |line| Location::Config(Some(line)))
    };
    options.arguments(program).into_iter().map(|word| (location(&word), word)).collect()
}
