"""Starts a user's server twice, and checks that its home outlives the first pod."""

import asyncio
import os
import subprocess

from kubespawner import KubeSpawner


def run_in(spawner, script):
    return subprocess.check_output(["kubectl", "exec", spawner.pod_name, "--", "sh", "-c", script], text=True)


async def main():
    spawner = KubeSpawner(
        _mock=True,
        namespace=os.environ["NAMESPACE"],
        image="demo.local/web:1",
        start_timeout=180,
        storage_pvc_ensure=True,
        storage_capacity="1Gi",
        volumes=[{"name": "home", "persistentVolumeClaim": {"claimName": "{pvc_name}"}}],
        volume_mounts=[{"name": "home", "mountPath": "/home/user"}],
    )
    for expected in "visit\n", "visit\nvisit\n":
        await spawner.start()
        assert await spawner.poll() is None
        assert run_in(spawner, "echo visit >>/home/user/log; cat /home/user/log") == expected
        await spawner.stop()
        assert await spawner.poll() is not None


asyncio.run(main())
