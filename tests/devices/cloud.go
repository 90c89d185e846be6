package main

import (
	"context"
	"net"
	"time"

	core "k8s.io/api/core/v1"
	"k8s.io/client-go/informers"
	cloudprovider "k8s.io/cloud-provider"
	"k8s.io/cloud-provider/controllers/node"
	"k8s.io/cloud-provider/controllers/nodelifecycle"
	"k8s.io/cloud-provider/controllers/service"
	"k8s.io/cloud-provider/fake"
	"k8s.io/component-base/featuregate"
	controllers "k8s.io/component-base/metrics/prometheus/controllers"
)

// instance describes the mock cloud's machine for a node. Like a real cloud, it trusts no address but the kubelet's annotation.
func instance(_ context.Context, of *core.Node) (*cloudprovider.InstanceMetadata, error) {
	own := of.Annotations["alpha.kubernetes.io/provided-node-ip"]
	if own == "" {
		return nil, cloudprovider.InstanceNotFound
	}
	addresses := []core.NodeAddress{{Type: core.NodeInternalIP, Address: own}, {Type: core.NodeExternalIP, Address: "192.0.2.3"}}
	return &cloudprovider.InstanceMetadata{ProviderID: "mock://" + of.Name, Zone: "east", NodeAddresses: addresses}, nil
}

// runCloud runs the controllers of a cloud controller manager. The cloud reports the machine of any unready Node as shut down.
func runCloud(ctx context.Context) {
	client := connect()
	factory := informers.NewSharedInformerFactory(client, 0)
	nodes, services := factory.Core().V1().Nodes(), factory.Core().V1().Services()
	cloud := &fake.Cloud{
		EnableInstancesV2:        true,
		OverrideInstanceMetadata: instance,
		ExistsByProviderID:       true,
		NodeShutdown:             true,
		ExternalIP:               net.ParseIP("10.92.0.80"),
	}
	initializer := must(node.NewCloudNodeController(nodes, client, cloud, time.Minute, 1, 1))
	lifecycle := must(nodelifecycle.NewCloudNodeLifecycleController(nodes, client, cloud, time.Second, 1))
	balancers := must(service.New(cloud, client, services, nodes, "mock", featuregate.NewFeatureGate()))
	factory.Start(ctx.Done())
	metrics := controllers.NewControllerManagerMetrics("cloud")
	go lifecycle.Run(ctx, metrics)
	go balancers.Run(ctx, 1, metrics)
	initializer.RunWithContext(ctx, metrics)
}
