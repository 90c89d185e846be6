//! The facts that only Kubernetes' Go modules have. `go/go.mod` names their versions.

use std::{
    collections::BTreeMap,
    io,
    path::PathBuf,
    process::{Command, Stdio},
};

/// The modules that define the API's types.
const MODULES: [&str; 4] =
    ["k8s.io/api", "k8s.io/apiextensions-apiserver", "k8s.io/apimachinery", "k8s.io/kube-aggregator"];

/// How Go serializes each field's zero value: `pointer`, `nullable` (a pointer that is written as null),
/// `always`, or empty if it is omitted. Keyed by definition (`api.core.v1.Pod`) and JSON field name.
pub(crate) type Zeros = BTreeMap<(String, String), String>;

/// Runs the program in `go/`, which asks the types by reflection. Go downloads the modules for it.
pub(crate) fn zeros() -> io::Result<Zeros> {
    let parse = |line: &str| match line.split('\t').collect::<Vec<_>>()[..] {
        [definition, field, zero] => Ok(((definition.to_owned(), field.to_owned()), zero.to_owned())),
        _ => Err(io::Error::other(format!("go/main.go: expected three columns, got {line:?}"))),
    };
    go(&["run", "."])?.lines().map(parse).collect()
}

/// The folders of the downloaded modules.
pub(crate) fn modules() -> io::Result<Vec<PathBuf>> {
    let arguments = [&["list", "-m", "-f", "{{.Dir}}"][..], &MODULES].concat();
    Ok(go(&arguments)?.lines().map(PathBuf::from).collect())
}

fn go(arguments: &[&str]) -> io::Result<String> {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/generate/go");
    let failed = |why: String| io::Error::other(format!("`go {}` in {folder}: {why}", arguments.join(" ")));
    let output = Command::new("go").args(arguments).current_dir(folder).stderr(Stdio::inherit()).output();
    let output = output.map_err(|error| failed(error.to_string()))?;
    if !output.status.success() {
        return Err(failed(output.status.to_string()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
