//! The options of `init`, `join` and `restore`: those of `config.yaml`, overridden by the command's flags.

use std::{
    fs,
    net::IpAddr,
    path::{Path, PathBuf},
};

use host_base::{
    Changes, Error, Result,
    os::{address, files},
};
use host_config::{
    components::{Host, Role},
    options::{Options, SetupOptions, endpoint_url},
    paths::{ADDED_FLAGS_FILE, CONFIG},
    settings::{NetworkPlugin, Settings},
    setup::Setup,
    sources::{Sources, set_keys},
    table::{self, KEYS},
};
use machine::{
    preflight,
    records::{Record, setup},
    sources,
};
use meta::network::Family;
use pki::Mode;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::launch::check::{self, InvalidOption};

/// `config.yaml` before and after flags were added to it.
#[derive(Deserialize, Serialize)]
struct AddedFlags {
    before: String,
    after: String,
}

/// The options of a command that sets up this host.
pub(crate) struct Request {
    pub(crate) options: Options,
    files: Sources,
    /// The keys that flags set, with their merged values.
    flags: Map<String, Value>,
}

impl Request {
    /// Reads the host's files and overrides them with the flags.
    pub(crate) fn new(flags: &Options) -> Result<Self> {
        let files = sources::for_command()?;
        let of_file = check::parse(&files).map_err(|config_error| check::to_error(&[config_error]))?;
        let (mut all, given) = (set_keys(&of_file), set_keys(flags));
        merge(&mut all, &given);
        let mut options: Options = serde_json::from_value(Value::Object(all.clone()))
            .map_err(Error::api("combine the flags with the file"))?;
        options.address = options.address.or_else(|| address_among_masters(&options.setup));
        all.retain(|key, _| given.contains_key(key));
        Ok(Self { options, files, flags: all })
    }

    /// A request whose [`Self::save`] corrects the keys of `config.yaml` that a start would refuse with these settings.
    pub(crate) fn correcting(settings: &Settings) -> Result<Self> {
        let mut request = Self::new(&Options::default())?;
        let keys = table::given(&request.options).filter(|key| !key.is_published());
        let written = table::overlay(settings, &request.options, keys);
        for one in table::differences(&written, settings) {
            // Release 1.0.0 reads only the stored name of a tunnel.
            let value =
                if one.key.name == "pod-tunnel" { json!(settings.pod_tunnel) } else { one.new.into() };
            request.flags.insert(one.key.name.into(), value);
        }
        Ok(request)
    }

    /// Also corrects the key `endpoint`, or removes it if the cluster has none.
    pub(crate) fn correcting_endpoint(mut self, url: Option<&str>) -> Self {
        if self.options.endpoint.as_ref().is_some_and(|text| endpoint_url(text).ok().as_deref() != url) {
            self.flags.insert("endpoint".into(), url.map(|url| url.trim_start_matches("https://")).into());
        }
        self
    }

    /// Describes this host with the given role and address.
    pub(crate) fn host(&self, role: Role, address: IpAddr) -> Result<Host> {
        Ok(self.options.host(role, address::name(self.options.name.clone())?, address))
    }

    /// [`Self::save`] as one of a command's changes.
    pub(crate) fn save_as(&self, changes: &Changes<'_>) -> Result<()> {
        if self.saved_flags().is_empty() {
            return Ok(());
        }
        changes.make(&format!("save the flags in {CONFIG}"), || self.save()).map(drop)
    }

    /// Refuses options that are invalid.
    pub(crate) fn check_options(&self, setup: &Setup) -> Result<()> {
        check::ensure_valid(&check::validate_options(
            &self.options,
            &self.files(),
            setup,
            &check::parse_with_component,
        ))?;
        check::ensure_valid(&check::missing_files(&self.options, &self.files(), setup))
    }

    /// Refuses options that are invalid, or differ from the cluster's.
    pub(crate) fn check_settings(&self, setup: &Setup) -> Result<()> {
        self.check_options(setup)?;
        let with_remedy = |one: InvalidOption| InvalidOption {
            why: format!("{}: correct or remove this option", one.why),
            ..one
        };
        // The file of a former master may be older than a change on another one, or newer than a backup.
        let is_stale = |one: &InvalidOption| {
            KEYS.iter()
                .any(|key| key.name == one.key && key.is_published() && !self.flags.contains_key(key.name))
        };
        let differing = check::validate_against_settings(&self.options, &setup.cluster.settings);
        let (stale, wrong): (Vec<_>, Vec<_>) = differing.into_iter().partition(is_stale);
        for one in stale {
            eprintln!("warning: {} in {CONFIG} is not applied: {}", one.key, one.why);
        }
        self.refuse(wrong.into_iter().map(with_remedy))
    }

    /// Like [`Self::check_settings`], and refuses flags without effect, and networks that collide with this host's
    /// addresses or routes.
    pub(crate) fn check(&self, setup: &Setup) -> Result<()> {
        self.check_settings(setup)?;
        let strictly = &check::parse_strictly;
        check::ensure_valid(&check::validate_options(&self.options, &self.files(), setup, strictly))?;
        self.refuse(check::pool::conflicts(setup, &self.options, &[]).into_iter())?;
        self.check_networks(setup, setup.cluster.settings.pod_network.families())
    }

    /// Refuses networks that this host cannot have, or that collide with its routes of the `new` families.
    pub(crate) fn check_networks(&self, setup: &Setup, new: impl Iterator<Item = Family>) -> Result<()> {
        preflight::check_network(setup)?;
        let routes = without_pod_routes(address::routes(new)?, setup);
        self.refuse(check::validate_against_routes(&setup.cluster.settings, &routes.into()).into_iter())
    }

    fn refuse(&self, invalid: impl Iterator<Item = InvalidOption>) -> Result<()> {
        let files = self.files();
        check::ensure_valid(&invalid.map(|one| one.locate(&files)).collect::<Vec<_>>())
    }

    /// Returns the host's configuration files without the keys that flags override, so that an invalid value
    /// of such a key is blamed on the flag and not on the file.
    fn files(&self) -> Sources {
        self.files.without(&self.flags)
    }

    /// The flags that belong in `config.yaml`.
    fn saved_flags(&self) -> Map<String, Value> {
        let written = set_keys(&self.files.options().unwrap_or_default());
        let in_file = |key: &str| written.contains_key(key) || self.files.line_of(key, "").is_some();
        let mut keys = self.flags.clone();
        keys.retain(|key, _| in_file(key) || KEYS.iter().any(|row| row.name == key && row.is_saved));
        keys
    }

    /// A flag that [`Self::save`] would add to `config.yaml`, or change there.
    pub(crate) fn new_flag(&self) -> Option<String> {
        let written = set_keys(&self.files.options().unwrap_or_default());
        self.saved_flags()
            .into_iter()
            .find(|(key, value)| written.get(key) != Some(value))
            .map(|(key, _)| key)
    }

    /// The files that [`Self::save`] writes.
    pub(crate) fn edited_files(&self) -> Vec<PathBuf> {
        if self.saved_flags().is_empty() { Vec::new() } else { vec![CONFIG.into(), ADDED_FLAGS_FILE.into()] }
    }

    /// Adds the flags to `config.yaml`, so that later starts have them.
    pub(crate) fn save(&self) -> Result<()> {
        let keys = self.saved_flags();
        if keys.is_empty() {
            return Ok(());
        }
        let before =
            AddedFlags::current().map_or_else(|| self.files.config.clone(), |earlier| earlier.before);
        // A host that is set up keeps the flags that were added earlier.
        let base = if setup::exists() { self.files.config.clone() } else { before.clone() };
        let addition = AddedFlags { after: Sources { config: base }.with(&keys).config, before };
        Record::secret(ADDED_FLAGS_FILE).write(&addition)?;
        Ok(pki::write(Path::new(CONFIG), &addition.after, Mode::Secret)?)
    }
}

impl AddedFlags {
    /// Reads the saved `AddedFlags`; `None` if there is none, or if the operator has edited `config.yaml` since
    /// it was saved.
    fn current() -> Option<Self> {
        let addition: Self = Record::secret(ADDED_FLAGS_FILE).find()?;
        (fs::read_to_string(CONFIG).ok()? == addition.after).then_some(addition)
    }
}

/// This machine's address, if `trireme setup` makes it a master.
pub(crate) fn address_among_masters(setup: &SetupOptions) -> Option<IpAddr> {
    setup.all_masters().into_iter().find(|one| address::is_local(*one))
}

/// Removes the added flags from `config.yaml`, unless the operator has edited the file since.
pub(crate) fn remove_added_flags() -> Result<()> {
    match AddedFlags::current() {
        Some(AddedFlags { before, .. }) if before.is_empty() => files::remove(Path::new(CONFIG)),
        Some(AddedFlags { before, .. }) => Ok(pki::write(Path::new(CONFIG), &before, Mode::Secret)?),
        None => Ok(()),
    }
}

/// Leaves out the routes into the pod network if a plug-in or the operator makes them, as after a takeover. The route
/// to this host's own subnet stays.
fn without_pod_routes(mut routes: Vec<Value>, Setup { cluster, host }: &Setup) -> Vec<Value> {
    let settings = &cluster.settings;
    let leads_to_pods = |route: &Value| {
        let to = route["dst"].as_str().and_then(meta::network::range_or_address);
        to.is_some_and(|to| settings.pod_network.contains(to) && !to.contains(&host.address))
    };
    if settings.network_plugin == NetworkPlugin::None || !settings.inherited_flags.is_empty() {
        routes.retain(|route| !leads_to_pods(route));
    }
    routes
}

/// Merges `given` into `all`, recursing into sections.
fn merge(all: &mut Map<String, Value>, given: &Map<String, Value>) {
    for (key, value) in given {
        match (all.get_mut(key), value) {
            (Some(Value::Object(section)), Value::Object(keys)) => merge(section, keys),
            _ => drop(all.insert(key.clone(), value.clone())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_routes_of_the_operators_plug_in_do_not_collide() {
        let collisions = |plugin, own: [u8; 4], to: &str| {
            let mut setup = Setup::example(Role::Master);
            (setup.cluster.settings.network_plugin, setup.host.address) = (plugin, own.into());
            let routes = without_pod_routes(vec![json!({"dst": to, "dev": "flannel.1"})], &setup);
            check::validate_against_routes(&setup.cluster.settings, &routes.into()).len()
        };
        let (outside, inside) = ([192, 168, 0, 1], [10, 244, 1, 7]);
        assert_eq!(collisions(NetworkPlugin::None, outside, "10.244.1.0/24"), 0);
        assert_eq!(collisions(NetworkPlugin::None, outside, "10.244.0.5"), 0);
        assert_eq!(collisions(NetworkPlugin::None, inside, "10.244.1.0/24"), 1, "the host's own subnet");
        assert_eq!(collisions(NetworkPlugin::None, outside, "10.96.1.0/24"), 1, "the Service network");
        assert_eq!(collisions(NetworkPlugin::Trireme, outside, "10.244.1.0/24"), 1);
    }
}
