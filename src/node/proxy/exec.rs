//! Runs the programs that change the kernel: `nft`, `ip`, `bridge`, `wg` and `portmap`, and the hook of load balancers.
//!
//! No shell is involved. Arguments are constants, interface names, this node's name, or addresses that were parsed and
//! formatted again. Text from an API object is never passed as an argument.

use process::Program;

use crate::Error;

/// A message goes into logs and Events, and nft quotes whole rules.
const MAX_LINE_CHARS: usize = 200;

/// Returns the program's output. `package` is the Debian package to suggest if it cannot be run.
pub(crate) async fn run(program: Program, package: &'static str) -> Result<String, Error> {
    match program.output_async().await {
        Ok(output) if output.status.success() => Ok(output.text()),
        Ok(output) => Err(Error::Refused { message: output.summary(MAX_LINE_CHARS) }),
        Err(process::Error::Start { program, source }) => Err(Error::Run { program, package, source }),
        Err(error) => Err(Error::Program(error)),
    }
}
