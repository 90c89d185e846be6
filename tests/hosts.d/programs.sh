# Sourced, not run. Programs that are newer than this machine's Debian has them. They come from other suites of its mirror, and
# are only unpacked. apt checks their signatures, and keeps its state in a scratch folder.

# The code name of Debian 14 comes first: its versions stop changing with its release.
newer_suites="forky sid"

debian_mirror() {
    apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' 'Origin: Debian' 'Label: Debian' | sort -u | grep -m1 .
}

private_settings() { # prints settings for apt that keep its sources and its state in the current folder
    cat <<END
Dir { State "$PWD"; State::status "/dev/null"; Cache "$PWD"; };
Dir::Etc { SourceList "$PWD/sources.list"; SourceParts "$PWD/none"; Preferences "/dev/null"; PreferencesParts "$PWD/none"; };
APT::Sandbox::User "root";
#clear APT::Default-Release;
#clear APT::Update;
END
}

read_suite() { # read_suite SUITE: fetches its list of packages into the current folder
    local mirror
    mirror=$(debian_mirror || { apt-get update -qq >&2 && debian_mirror; }) || { echo "apt knows no mirror of Debian"; return 1; }
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg target=Packages] $mirror $1 main" >sources.list &&
        private_settings >apt.conf && mkdir -p none lists/partial archives/partial && apt-get -c apt.conf update -qq --error-on=any
}

# unpack_package FOLDER SUITES NAME [VERSION]: unpacks the newest matching package of the first suite that has one into a new folder.
# NAME and VERSION are extended regular expressions, for the whole name and for the start of the version.
unpack_package() (
    local folder scratch from found
    folder=$(realpath -m "$1") && scratch=$(mktemp -d "$folder.XXXXXX") && cd "$scratch" || exit 1
    trap 'rm -rf "$scratch"' EXIT
    for from in $2; do
        read_suite "$from" || continue
        found=$(apt-cache -c apt.conf dumpavail | awk '$1 == "Package:" { name = $2 } $1 == "Version:" { print name "=" $2 }' |
            grep -E "^($3)=(${4:-.})" | sort --version-sort | tail -1)
        [ -n "$found" ] || continue
        apt-get -c apt.conf download -qq "$found" && dpkg-deb --extract ./*.deb files && mv -T files "$folder"
        exit
    done
    echo "cannot get the package $3${4:+ in version $4} from Debian's $2: name another suite or version in tests/hosts.d/programs.sh"
    exit 1
)

cached_package() { # cached_package NAME VERSION: prints the folder of its files
    local folder
    folder=$(realpath -m "${TRIREME_CACHE:-$HOME/.cache/trireme}/$1-$(cksum <<<"$2" | cut -d' ' -f1)") && mkdir -p "${folder%/*}" &&
        (flock 9 && { [ -d "$folder" ] || unpack_package "$folder" "$newer_suites" "$@"; }) 9>"$folder.lock" >&2 && echo "$folder"
}

supported_kubectl() { # prints the path of a kubectl of version 1.36 or later, as docs/install.md demands
    local folder
    folder=$(cached_package kubectl '1\.(3[6-9]|[4-9][0-9])\.') && "$folder/usr/bin/kubectl" version --client >&2 && echo "$folder/usr/bin/kubectl"
}

unpack_linux_source() { unpack_package "$1" trixie-backports 'linux-source-[0-9.]+'; } # unpack_linux_source FOLDER
