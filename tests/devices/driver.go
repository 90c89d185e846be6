package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"

	resource "k8s.io/api/resource/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/dynamic-resource-allocation/kubeletplugin"
	"k8s.io/dynamic-resource-allocation/resourceslice"
)

const driverName = "fuse.example.com"

// driver describes the devices of each prepared claim in a CDI file of its own.
type driver struct{}

func runDriver(ctx context.Context, node string, isBeta bool) {
	check(os.MkdirAll("/var/lib/kubelet/plugins/"+driverName, 0o750))
	check(os.MkdirAll("/run/cdi", 0o755))
	helper := must(kubeletplugin.Start(ctx, driver{},
		kubeletplugin.DriverName(driverName), kubeletplugin.NodeName(node), kubeletplugin.KubeClient(connect()), kubeletplugin.NodeV1(!isBeta)))
	defer helper.Stop()
	var devices []resource.Device
	for index := range int64(3) {
		attributes := map[resource.QualifiedName]resource.DeviceAttribute{"index": {IntValue: &index}}
		devices = append(devices, resource.Device{Name: fmt.Sprint("fuse-", index), Attributes: attributes})
	}
	pool := resourceslice.Pool{Slices: []resourceslice.Slice{{Devices: devices}}}
	check(helper.PublishResources(ctx, resourceslice.DriverResources{Pools: map[string]resourceslice.Pool{node: pool}}))
	<-ctx.Done()
}

func cdiFile(claim types.UID) string {
	return fmt.Sprintf("/run/cdi/%s.json", claim)
}

func (driver) PrepareResourceClaims(_ context.Context, claims []*resource.ResourceClaim) (map[types.UID]kubeletplugin.PrepareResult, error) {
	results := map[types.UID]kubeletplugin.PrepareResult{}
	for _, claim := range claims {
		var result kubeletplugin.PrepareResult
		var specs []string
		for _, one := range claim.Status.Allocation.Devices.Results {
			name := fmt.Sprintf("%s-%s", one.Device, claim.UID)
			specs = append(specs, fmt.Sprintf(`{"name": %q, "containerEdits": {"env": ["FUSE_%s=%s"], "deviceNodes": [{"path": "/dev/fuse"}]}}`,
				name, strings.TrimPrefix(one.Device, "fuse-"), one.Request))
			result.Devices = append(result.Devices, kubeletplugin.Device{
				Requests: []string{one.Request}, PoolName: one.Pool, DeviceName: one.Device, CDIDeviceIDs: []string{"example.com/fuse=" + name}})
		}
		spec := fmt.Sprintf(`{"cdiVersion": "0.5.0", "kind": "example.com/fuse", "devices": [%s]}`, strings.Join(specs, ", "))
		result.Err = os.WriteFile(cdiFile(claim.UID), []byte(spec), 0o644)
		log.Println("prepare", claim.Name)
		results[claim.UID] = result
	}
	return results, nil
}

func (driver) UnprepareResourceClaims(_ context.Context, claims []kubeletplugin.NamespacedObject) (map[types.UID]error, error) {
	results := map[types.UID]error{}
	for _, claim := range claims {
		log.Println("unprepare", claim.Name)
		results[claim.UID] = os.RemoveAll(cdiFile(claim.UID))
	}
	return results, nil
}

func (driver) HandleError(_ context.Context, err error, message string) {
	log.Println(message, err)
}

func (driver) WatchHealthStatus(context.Context, chan<- kubeletplugin.DeviceHealthReport) error {
	return kubeletplugin.ErrHealthNotSupported
}
