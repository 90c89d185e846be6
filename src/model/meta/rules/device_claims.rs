//! ResourceClaims: which ones a pod uses, and which devices they have.

use k8s_openapi::api::{
    core::v1::{Pod, PodResourceClaim, PodResourceClaimStatus},
    resource::v1::{
        AllocationResult, DeviceRequestAllocationResult, ResourceClaim, ResourceClaimConsumerReference,
    },
};

/// The finalizer of a claim that a scheduler has allocated.
pub const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// The most consumers that a claim can have.
pub const MAX_CONSUMERS: usize = 256;

/// The driver, pool and name of a device.
pub type DeviceId = (String, String, String);

/// The claim of an entry in a pod's `resourceClaims`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Named<'a> {
    /// The entry names a claim.
    Shared(&'a str),
    /// The claim was made from the entry's template.
    Generated(&'a str),
    /// The claim is yet to be made from the template.
    Pending,
    /// The pod's status says that the entry needs no claim.
    Unneeded,
}

impl<'a> Named<'a> {
    /// The claim of an entry, given the pod's `resourceClaimStatuses`.
    #[must_use]
    pub fn of(entry: &'a PodResourceClaim, statuses: &'a [PodResourceClaimStatus]) -> Self {
        let status = statuses.iter().find(|status| status.name == entry.name);
        match (&entry.resource_claim_name, status) {
            (Some(name), _) => Self::Shared(name),
            (None, Some(status)) => {
                status.resource_claim_name.as_deref().map_or(Self::Unneeded, Self::Generated)
            }
            (None, None) => Self::Pending,
        }
    }

    /// The claim's name, if it has one.
    #[must_use]
    pub fn name(self) -> Option<&'a str> {
        match self {
            Self::Shared(name) | Self::Generated(name) => Some(name),
            Self::Pending | Self::Unneeded => None,
        }
    }

    /// Whether the pod with this UID may use the claim of that name. A generated claim must be its own.
    #[must_use]
    pub fn allows(self, claim: &ResourceClaim, pod: &str) -> bool {
        let mut owners = claim.metadata.owner_references.iter().flatten();
        matches!(self, Self::Shared(_))
            || owners.any(|owner| owner.controller == Some(true) && owner.uid == pod)
    }
}

/// The entries of a pod's `resourceClaims` by name, each with its claim.
pub fn of_pod(pod: &Pod) -> impl Iterator<Item = (&str, Named<'_>)> {
    let statuses = pod.status.as_ref().and_then(|status| status.resource_claim_statuses.as_deref());
    let entries = pod.spec.as_ref().and_then(|spec| spec.resource_claims.as_deref()).unwrap_or_default();
    entries.iter().map(move |entry| (entry.name.as_str(), Named::of(entry, statuses.unwrap_or_default())))
}

/// A claim's allocation, if it has one.
#[must_use]
pub fn allocation(claim: &ResourceClaim) -> Option<&AllocationResult> {
    claim.status.as_ref()?.allocation.as_ref()
}

/// The devices of an allocation.
#[must_use]
pub fn results(allocation: &AllocationResult) -> &[DeviceRequestAllocationResult] {
    allocation.devices.as_ref().and_then(|devices| devices.results.as_deref()).unwrap_or_default()
}

/// The devices of an allocation that no other claim may have: all but those with admin access.
pub fn exclusive(allocation: &AllocationResult) -> impl Iterator<Item = DeviceId> {
    let own = results(allocation).iter().filter(|one| one.admin_access != Some(true));
    own.map(|one| (one.driver.clone(), one.pool.clone(), one.device.clone()))
}

/// The consumers for which a claim is reserved.
#[must_use]
pub fn consumers(claim: &ResourceClaim) -> &[ResourceClaimConsumerReference] {
    claim.status.as_ref().and_then(|status| status.reserved_for.as_deref()).unwrap_or_default()
}

/// Whether a claim is reserved for the pod with this UID.
#[must_use]
pub fn is_reserved_for(claim: &ResourceClaim, pod: &str) -> bool {
    consumers(claim).iter().any(|consumer| consumer.uid == pod)
}

/// Whether a claim has the [`FINALIZER`].
#[must_use]
pub fn is_protected(claim: &ResourceClaim) -> bool {
    claim.metadata.finalizers.iter().flatten().any(|finalizer| finalizer == FINALIZER)
}

/// A pod as a consumer.
#[must_use]
pub fn consumer(name: &str, uid: &str) -> ResourceClaimConsumerReference {
    ResourceClaimConsumerReference {
        api_group: None,
        resource: "pods".into(),
        name: name.into(),
        uid: uid.into(),
    }
}
