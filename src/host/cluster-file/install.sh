# Installs the package $file with its dependencies, and removes no package. tests/packages tests this.
# shellcheck shell=sh disable=SC2154
export DEBIAN_FRONTEND=noninteractive

# A new machine may still run apt.
get() { apt-get --yes -o DPkg::Lock::Timeout=300 --allow-downgrades "$@" install "$file"; }

# The lists of packages are updated only if they are too old for the dependencies.
if ! get --no-remove && ! { apt-get update && get --no-remove; }; then
    removed=$(get --simulate | sed -n 's/^Remv \([^ ]*\).*/\1/p' | tr '\n' ' ')
    [ -z "$removed" ] || echo "apt would remove ${removed% }, so nothing was installed. Remove that yourself, or use another host"
    exit 1
fi
