# The control of all chapters: a script whose steps pass fails if a program on one of its hosts has panicked.

. tests/hosts.d/library.sh

# The library that writes completions panics if it cannot write.
script_with_a_panic() {
    bash <<'SCRIPT'
. tests/hosts.d/library.sh
hosts h1 </dev/null
step "a unit panics" on h1 systemd-run --wait sh -c '! trireme completion bash >/dev/full' </dev/null
SCRIPT
}

step "a panic in a journal fails the script" refused "FAILED  no program has panicked" script_with_a_panic
