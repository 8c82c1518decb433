//! Reads the region Service's load balancer address, and the Secrets that were copied from the other regions.

use k8s_openapi::api::core::v1::{Secret, Service};
use kube::{Api, Client, ResourceExt as _};

use crate::{
    controller::{
        k8s::ObserveError,
        model::{objects::controller_uid, regions::RegionObjects},
        names,
    },
    crd::DynamoCluster,
};

/// Reads the objects that connect a cluster to its other regions. Sends no request for a cluster without
/// regions.
pub(super) async fn read(client: &Client, cluster: &DynamoCluster) -> Result<RegionObjects, ObserveError> {
    let mut objects = RegionObjects::default();
    if cluster.spec.regions.is_none() {
        return Ok(objects);
    }
    let (name, namespace) = (cluster.name_any(), cluster.namespace().unwrap_or_default());
    let failed = |resource, source| ObserveError {
        resource,
        source: Box::new(source),
    };
    let services = Api::<Service>::namespaced(client.clone(), &namespace);
    let service = services.get_opt(&names::region_service(&name)).await;
    objects.ingress = service
        .map_err(|source| failed("Services", source))?
        .filter(|service| controller_uid(service) == cluster.metadata.uid.as_deref())
        .and_then(ingress);
    // The copies are read by name, because the tool that copied them may not have kept their labels.
    let secrets = Api::<Secret>::namespaced(client.clone(), &namespace);
    for region in cluster.spec.other_regions() {
        let copy = secrets.get_opt(&names::region_secret(&name, &region.name)).await;
        let copy = copy.map_err(|source| failed("Secrets", source))?;
        objects
            .copies
            .extend(copy.map(|copy| (region.name.clone(), (&copy).into())));
    }
    Ok(objects)
}

/// Returns the first IP address or DNS name of a Service's load balancer.
fn ingress(service: Service) -> Option<String> {
    let entries = service.status?.load_balancer?.ingress?.into_iter();
    let mut addresses = entries.flat_map(|entry| [entry.ip, entry.hostname]).flatten();
    addresses.find(|address| !address.is_empty())
}
