//! Checks the manual: links, the table of contents, YAML examples, and that the commands and flags that a page names
//! exist in the binary. `tests/e2e/tour.rs` runs the tour of `docs/sandbox.md` on a cluster.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use pulldown_cmark::{CodeBlockKind, Event, Options, Parser, Tag, TagEnd, TextMergeStream};

/// The table of contents. mdBook leaves out a page that it does not list.
const SUMMARY: &str = "docs/SUMMARY.md";

/// The pages outside `docs/`.
const READMES: [&str; 3] = ["README.md", "raft/README.md", "tests/README.md"];

/// Components that a page may name without `trireme`, as in `kube-apiserver --oidc-issuer-url`.
const COMPONENTS: [&str; 6] =
    ["store", "kube-apiserver", "kube-scheduler", "kube-controller-manager", "kubelet", "kube-proxy"];

#[test]
fn links_resolve() {
    check_pages(|page| page.links.clone(), resolve);
}

#[test]
fn the_summary_lists_every_page() {
    let listed: Vec<String> = Page::read(SUMMARY).links.iter().map(|link| format!("docs/{link}")).collect();
    let mut pages = manual();
    assert!(!pages.is_empty(), "docs/ has no pages");
    pages.retain(|page| page != SUMMARY && !listed.contains(page));
    assert!(pages.is_empty(), "add {pages:?} to {SUMMARY}");
}

/// uutils' `install` cannot replace a file with what comes through a pipe.
#[test]
fn nothing_is_piped_into_install() {
    for path in manual() {
        let text = fs::read_to_string(root().join(&path)).unwrap();
        let piped = text.lines().find(|line| line.contains("install ") && line.contains("/dev/stdin"));
        assert_eq!(piped, None, "{path}: install /dev/null as the file, and then write into it");
    }
}

#[test]
fn yaml_parses() {
    check_pages(|page| page.yaml.clone(), |_, text| parse_yaml(text));
}

#[test]
fn commands_and_flags_exist() {
    let mut help = Help::default();
    check_pages(Page::commands, |_, command| help.check(command));
}

#[test]
fn pages_are_parsed() {
    let page = Page::parse(
        "# The store's `init` step\n\n`trireme` and `kubelet` run `trireme\nstatus`, see [a](a.md).\n\n|x|\n|-|\n|[b](b.md)|\n\n\
         1. Step\n\n   ```yaml\n   a: 1\n   ```\n\n\
         ```sh\n# trireme comment\nX=$(trireme admin envtest) && trireme join \\\n  --master # --no\njournalctl -u trireme\n```\n\n\
         ```console\n$ trireme certs\ntrireme output\n```\n\n```text\nkube-proxy --a=b\nstore m1\n```\n",
    );
    assert_eq!(page.anchors, ["the-stores-init-step"]);
    assert_eq!(page.links, ["a.md", "b.md"]);
    assert_eq!(page.yaml, ["a: 1\n"]);
    assert_eq!(page.commands(), ["status", "admin envtest", "join --master", "certs", "kube-proxy --a=b"]);
}

#[test]
fn mistakes_are_found() {
    for link in ["absent.md", "#absent", "docs/sandbox.md#absent"] {
        assert!(resolve("README.md", link).is_err(), "{link}");
    }
    for text in ["a: [", "a: 1\n---\nb: 1\nb: 2"] {
        assert!(parse_yaml(text).is_err(), "{text}");
    }
    let mut help = Help::default();
    for command in
        ["absent", "token absent", "token list --master", "join --tok", "status -z", "kubelet --absent=1"]
    {
        assert!(help.check(command).is_err(), "{command}");
    }
}

/// Applies `check` to the `items` of every page. Fails with all mistakes, or if there are no items.
fn check_pages(
    items: impl Fn(&Page) -> Vec<String>,
    mut check: impl FnMut(&str, &str) -> Result<(), String>,
) {
    let (mut checked, mut mistakes) = (0, Vec::new());
    for path in manual().iter().map(String::as_str).chain(READMES) {
        for item in items(&Page::read(path)) {
            checked += 1;
            mistakes.extend(check(path, &item).err().map(|why| format!("{path}: `{item}`: {why}")));
        }
    }
    assert!(checked > 0, "nothing was checked");
    assert!(mistakes.is_empty(), "\n{}\n", mistakes.join("\n"));
}

fn root() -> PathBuf {
    env!("CARGO_MANIFEST_DIR").into()
}

/// The pages in `docs/`, as paths from the repository's root.
fn manual() -> Vec<String> {
    let entries = fs::read_dir(root().join("docs")).expect("docs/ is readable").flatten();
    let paths = entries.map(|entry| format!("docs/{}", entry.file_name().display()));
    paths.filter(|path| path.ends_with(".md")).collect()
}

/// Checks the file and the anchor of a relative link on the page `from`.
fn resolve(from: &str, link: &str) -> Result<(), String> {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { root().join(from) } else { root().join(from).with_file_name(file) };
    if !target.exists() {
        return Err("no such file".into());
    }
    if !anchor.is_empty() && !Page::read(target).anchors.iter().any(|found| found == anchor) {
        return Err("no such heading".into());
    }
    Ok(())
}

fn parse_yaml(text: &str) -> Result<(), String> {
    serde_saphyr::from_multiple::<serde_json::Value>(text).map(drop).map_err(|error| error.to_string())
}

/// The parts of a Markdown page that are checked.
#[derive(Default)]
struct Page {
    anchors: Vec<String>,
    /// Relative links.
    links: Vec<String>,
    yaml: Vec<String>,
    /// Code spans, and the lines of code blocks other than YAML.
    code: Vec<String>,
}

impl Page {
    fn read(path: impl AsRef<Path>) -> Self {
        let path = root().join(path);
        Self::parse(&fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display())))
    }

    fn parse(markdown: &str) -> Self {
        let mut page = Self::default();
        // `text` is that of the current heading or code block.
        let mut text = String::new();
        let mut language = String::new();
        for event in TextMergeStream::new(Parser::new_ext(markdown, Options::ENABLE_TABLES)) {
            match event {
                Event::Start(Tag::Heading { .. }) => text.clear(),
                Event::End(TagEnd::Heading(_)) => page.anchors.push(anchor(&text)),
                Event::Start(Tag::CodeBlock(kind)) => {
                    text.clear();
                    language = match kind {
                        CodeBlockKind::Fenced(name) => name.into_string(),
                        CodeBlockKind::Indented => String::new(),
                    };
                }
                Event::End(TagEnd::CodeBlock) => page.add_block(&language, &text),
                Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. })
                    if !dest_url.contains(':') =>
                {
                    page.links.push(dest_url.to_string());
                }
                Event::Text(part) => text.push_str(&part),
                Event::Code(span) => {
                    text.push_str(&span);
                    page.code.push(span.into_string());
                }
                _ => {}
            }
        }
        page
    }

    fn add_block(&mut self, language: &str, text: &str) {
        let joined = text.replace("\\\n", " ");
        match language {
            "yaml" => self.yaml.push(text.into()),
            "console" => {
                self.code.extend(joined.lines().filter_map(|line| line.strip_prefix("$ ")).map(Into::into))
            }
            _ => self.code.extend(joined.lines().map(Into::into)),
        }
    }

    /// The arguments of every `trireme` command on the page.
    fn commands(&self) -> Vec<String> {
        let without_comments = self.code.iter().filter_map(|line| line.split('#').next());
        let commands = without_comments.flat_map(|line| line.split(['|', '&', ';', '(', ')']));
        commands.flat_map(|command| command.split(" -- ")).filter_map(arguments).collect()
    }
}

/// The anchor that GitHub gives a heading.
fn anchor(heading: &str) -> String {
    heading
        .to_lowercase()
        .replace(' ', "-")
        .replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "")
}

/// The arguments that a shell command, or a component's line of flags, passes to `trireme`.
fn arguments(command: &str) -> Option<String> {
    let words: Vec<&str> = command.split_whitespace().collect();
    let arguments = match words.as_slice() {
        ["trireme", "all", rest @ ..] | ["trireme", rest @ ..] => rest,
        [name, flag, ..] if COMPONENTS.contains(name) && flag.starts_with('-') => &words,
        _ => return None,
    };
    (!arguments.is_empty()).then(|| arguments.join(" "))
}

/// The help texts of the binary by subcommand; `None` for a subcommand that does not exist.
#[derive(Default)]
struct Help(HashMap<String, Option<String>>);

impl Help {
    /// Uses `trireme help SUBCOMMAND`, which unlike a trailing `--help` can never run the command.
    fn text(&mut self, subcommand: &[&str]) -> Option<String> {
        let run = || {
            let output = Command::new(env!("CARGO_BIN_EXE_trireme")).arg("help").args(subcommand).output();
            let output = output.expect("trireme runs");
            output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
        };
        self.0.entry(subcommand.join(" ")).or_insert_with(run).clone()
    }

    /// Checks the subcommand and the flags among the `arguments` of `trireme`.
    fn check(&mut self, arguments: &str) -> Result<(), String> {
        let words: Vec<&str> = arguments.split(' ').map(|word| word.trim_matches(['[', ']'])).collect();
        let mut help = self.text(&[]).expect("trireme prints its help");
        for depth in 1..=words.iter().take_while(|word| word.starts_with(char::is_lowercase)).count() {
            match self.text(&words[..depth]) {
                Some(text) => help = text,
                None if help.contains("\nArguments:") => break,
                None => return Err(format!("no subcommand {}", words[depth - 1])),
            }
        }
        let known = flags(&help);
        match words.into_iter().filter_map(flag).find(|flag| !known.contains(flag)) {
            Some(unknown) => Err(format!("no flag {unknown}")),
            None => Ok(()),
        }
    }
}

/// The flags that a help text lists, with their visible aliases. Flags that a description only mentions do not count.
fn flags(help: &str) -> Vec<&str> {
    let declared = help.lines().flat_map(|line| line.split_whitespace().map_while(flag));
    let aliases = help.split("[alias").skip(1).filter_map(|rest| rest.split(']').next());
    declared.chain(aliases.flat_map(str::split_whitespace).filter_map(flag)).collect()
}

/// The flag that a word starts with, without its value.
fn flag(word: &str) -> Option<&str> {
    let name = word.split(['=', '[', ',']).next()?;
    (name.starts_with('-') && name != "-").then_some(name)
}
