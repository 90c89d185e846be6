# Sourced, not run. stern follows the logs of pods that start after it, and of a container that restarts.
conda=(stern=1.34.0)

job() {
    stern --color never talker >output &
    kubectl run talker-once --image demo.local/web:1 --command -- sh -c 'echo first; sleep 3; echo second; exec sleep 600'
    kubectl run talker-again --image demo.local/web:1 --command -- sh -c 'echo started; sleep 3; exit 1'
    eventually grep 'talker-once first' output
    eventually grep 'talker-once second' output
    eventually prints '^[2-9]$' grep --count 'talker-again started' output
}
