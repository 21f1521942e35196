"""Judges Coracle's controllers and scheduler by upstream's: two clusters get the same steps, and must end alike.

After each step, they must hold the same objects and have created as many pods. At the end of a story, Coracle must have
reported each kind of Event that upstream has. Between the steps, admission refuses writes, finalizers hold objects and
nodes fail. At one step of each story, the controller manager and the scheduler are killed.
"""

import resources
import workloads
from control_plane import ControlPlane
from judge import Outage, Telling, judge, tell_side_by_side
from story import Story

PLOTS = {
    "deployment": workloads.deployment,
    "statefulset": workloads.statefulset,
    "daemonset": workloads.daemonset,
    "job": workloads.job,
    "cronjob": workloads.cronjob,
    "autoscaler": workloads.autoscaler,
    "garbage": resources.garbage,
    "volumes": resources.volumes,
    "quota": resources.quota,
    "scheduling": resources.scheduling,
}


def tell_batch(tellings: list[Telling]) -> None:
    """Each batch gets new clusters, which is cheaper than deleting its objects."""
    planes = [ControlPlane(is_upstream=True), ControlPlane(is_upstream=False)]
    for plane in planes:
        plane.start_controllers()

    def wait_for_controllers() -> None:
        for plane in planes:
            plane.wait_for_controllers()

    wait_for_controllers()
    restart = Outage(len(tellings), [it for plane in planes for it in plane.controllers], wait_for_controllers)
    tell_side_by_side(lambda telling: Story(telling, planes, restart).tell(PLOTS[telling.kind]), tellings)
    for plane in planes:
        plane.stop()


if __name__ == "__main__":
    judge(list(PLOTS), tell_batch, at_once=101)
