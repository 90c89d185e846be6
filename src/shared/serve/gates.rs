//! The feature gates that a flag or a configuration file may name. Their values are fixed.

const ON: &str = "AnyVolumeDataSource ClusterTrustBundle ClusterTrustBundleProjection ConstrainedImpersonation \
    ContainerRestartRules DRADeviceTaints DRAPartitionableDevices DynamicResourceAllocation EnvFiles \
    GracefulNodeShutdown HPAScaleToZero HostnameOverride ImageVolume InPlacePodVerticalScaling \
    MutablePodResourcesForSuspendedJobs MutatingAdmissionPolicy NodeLogQuery PodCertificateRequest \
    PodLevelResources RelaxedServiceNameValidation ResourceHealthStatus RotateKubeletServerCertificate \
    SidecarContainers StorageVersionMigrator UserNamespacesSupport \
    ValidatingAdmissionPolicy VolumeAttributesClass WatchList";
const OFF: &str = "AtomicWriteVolumeUserFields CBORServingAndStorage CRDObservedGenerationTracking CSIVolumeHealth \
    ContainerStopSignals CoordinatedLeaderElection DRAConsumableCapacity DRADerivedAttributes \
    DRADeviceBindingConditions DRAExtendedResource DRAListTypeAttributes DRANodeAllocatableResources \
    DRAOptionalNodeOperations DynamicKubeletConfig EmptyDirVolumeMode \
    EvictionRequestAPI GRPCContainerProbeTLS GenericWorkload H2CContainerProbe \
    InPlacePodLevelResourcesVerticalScaling InPlacePodVerticalScalingSchedulerPreemption KubeletPSI MemoryQoS \
    StorageCapacityScoring VolumeBindMountOptions VolumeLimitScaling WorkloadWithJob";

/// The value that a gate has in Trireme; `None` if the gate is unknown.
#[must_use]
pub fn value(name: &str) -> Option<bool> {
    let lists = [(ON, true), (OFF, false)];
    lists.into_iter().find(|(list, _)| list.split(' ').any(|known| known == name)).map(|(_, value)| value)
}
