package main

import (
	"fmt"
	"math/rand/v2"

	core "k8s.io/api/core/v1"
	resource "k8s.io/api/resource/v1"
	quantity "k8s.io/apimachinery/pkg/api/resource"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
)

const (
	oracleName   = "oracle" // of the node, the namespace and the class
	oracleDriver = "oracle.example.com"
)

var selectors = []string{
	`device.attributes["oracle.example.com"].size > 0`,
	`device.attributes["oracle.example.com"].size != 1`,
	`has(device.attributes["bus.example.com"].id)`,
	`device.attributes["oracle.example.com"].api.isGreaterThan(semver("1.9.0"))`,
	`device.capacity["oracle.example.com"].memory.compareTo(quantity("2Gi")) >= 0`,
	`device.attributes["bus.example.com"].?id.orValue("x") != "y"`,
}

type generator struct{ *rand.Rand }

func pick[T any](g generator, all ...T) T {
	return all[g.IntN(len(all))]
}

func (g generator) device(index int) resource.Device {
	attributes := map[resource.QualifiedName]resource.DeviceAttribute{
		"size": {IntValue: new(g.Int64N(3))},
		"api":  {VersionValue: new(pick(g, "1.2.0", "1.10.0"))},
	}
	if g.IntN(5) > 0 {
		attributes["bus.example.com/id"] = resource.DeviceAttribute{StringValue: new(pick(g, "x", "y"))}
	}
	capacity := map[resource.QualifiedName]resource.DeviceCapacity{"memory": {Value: quantity.MustParse(pick(g, "1Gi", "2048Mi", "3G"))}}
	device := resource.Device{Name: fmt.Sprint("d", index), Attributes: attributes, Capacity: capacity}
	if g.IntN(6) == 0 {
		effect := pick(g, resource.DeviceTaintEffectNoSchedule, resource.DeviceTaintEffectNone)
		device.Taints = []resource.DeviceTaint{{Key: pick(g, "hot", "old"), Value: pick(g, "", "very"), Effect: effect}}
	}
	return device
}

// slices returns pools of one slice each, which reach the node in different ways or not at all. The devices are d0, d1 and so on.
func (g generator) slices() (all []*resource.ResourceSlice) {
	count := 0
	for index := range 1 + g.IntN(3) {
		name := fmt.Sprint("pool-", index)
		spec := resource.ResourceSliceSpec{Driver: oracleDriver, Pool: resource.ResourcePool{Name: name, Generation: 1, ResourceSliceCount: 1}}
		switch g.IntN(6) {
		case 0:
			spec.AllNodes = new(true)
		case 1:
			zone := core.NodeSelectorRequirement{Key: "zone", Operator: core.NodeSelectorOpIn, Values: []string{pick(g, "here", "here", "far")}}
			spec.NodeSelector = &core.NodeSelector{NodeSelectorTerms: []core.NodeSelectorTerm{{MatchExpressions: []core.NodeSelectorRequirement{zone}}}}
		default:
			spec.NodeName = new(oracleName)
		}
		for range 2 + g.IntN(4) {
			spec.Devices = append(spec.Devices, g.device(count))
			count++
		}
		all = append(all, &resource.ResourceSlice{ObjectMeta: meta.ObjectMeta{Name: name}, Spec: spec})
	}
	return all
}

func (g generator) subrequest(name string) resource.DeviceSubRequest {
	one := resource.DeviceSubRequest{Name: name, DeviceClassName: oracleName, AllocationMode: resource.DeviceAllocationModeAll}
	if g.IntN(8) > 0 {
		one.AllocationMode, one.Count = resource.DeviceAllocationModeExactCount, pick[int64](g, 1, 1, 2, 3)
	}
	for range g.IntN(3) {
		one.Selectors = append(one.Selectors, resource.DeviceSelector{CEL: &resource.CELDeviceSelector{Expression: pick(g, selectors...)}})
	}
	one.Tolerations = pick(g, nil, nil,
		[]resource.DeviceToleration{{Key: "hot", Operator: resource.DeviceTolerationOpEqual, Value: "very"}},
		[]resource.DeviceToleration{{Key: "old", Operator: resource.DeviceTolerationOpExists}})
	return one
}

func (g generator) claim(name string) *resource.ResourceClaim {
	var spec resource.DeviceClaim
	var names []string
	for index := range 1 + g.IntN(2) {
		request := resource.DeviceRequest{Name: fmt.Sprint("r", index)}
		if one := g.subrequest("first"); g.IntN(3) > 0 {
			request.Exactly = &resource.ExactDeviceRequest{
				DeviceClassName: oracleName, AllocationMode: one.AllocationMode, Count: one.Count, Selectors: one.Selectors,
				Tolerations: one.Tolerations}
		} else {
			request.FirstAvailable = []resource.DeviceSubRequest{one, g.subrequest("second")}
			names = append(names, request.Name+"/first")
		}
		spec.Requests, names = append(spec.Requests, request), append(names, request.Name)
	}
	for range pick(g, 0, 0, 1, 1, 2) {
		attribute := pick[resource.FullyQualifiedName](g, "bus.example.com/id", "oracle.example.com/size", "oracle.example.com/api")
		requests := pick(g, nil, []string{pick(g, names...)})
		spec.Constraints = append(spec.Constraints, resource.DeviceConstraint{MatchAttribute: &attribute, Requests: requests})
	}
	return &resource.ResourceClaim{ObjectMeta: meta.ObjectMeta{Name: name}, Spec: resource.ResourceClaimSpec{Devices: spec}}
}
