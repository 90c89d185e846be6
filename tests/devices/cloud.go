package main

import (
	"context"
	"time"

	core "k8s.io/api/core/v1"
	"k8s.io/client-go/informers"
	cloudprovider "k8s.io/cloud-provider"
	"k8s.io/cloud-provider/controllers/node"
	"k8s.io/cloud-provider/fake"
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

func runCloud(ctx context.Context) {
	client := connect()
	factory := informers.NewSharedInformerFactory(client, 0)
	cloud := &fake.Cloud{EnableInstancesV2: true, OverrideInstanceMetadata: instance}
	controller := must(node.NewCloudNodeController(factory.Core().V1().Nodes(), client, cloud, time.Minute, 1, 1))
	factory.Start(ctx.Done())
	controller.RunWithContext(ctx, controllers.NewControllerManagerMetrics("cloud"))
}
