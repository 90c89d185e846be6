package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	core "k8s.io/api/core/v1"
	resource "k8s.io/api/resource/v1"
	quantity "k8s.io/apimachinery/pkg/api/resource"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/util/sets"
	"k8s.io/client-go/kubernetes"
	"k8s.io/dynamic-resource-allocation/cel"
	"k8s.io/dynamic-resource-allocation/structured"
)

// oracle has a Node without a kubelet, on which the scheduler allocates.
type oracle struct {
	ctx     context.Context
	cluster kubernetes.Interface
	node    *core.Node
	class   *resource.DeviceClass
	cache   *cel.Cache
}

func (o *oracle) List() ([]*resource.DeviceClass, error) {
	return []*resource.DeviceClass{o.class}, nil
}

func (o *oracle) Get(string) (*resource.DeviceClass, error) { return o.class, nil }

func runOracle(ctx context.Context, count int) {
	o, named := &oracle{ctx: ctx, cluster: connect(), cache: cel.NewCache(100, cel.Features{})}, meta.ObjectMeta{Name: oracleName}
	node := &core.Node{ObjectMeta: named, Status: core.NodeStatus{Capacity: core.ResourceList{"pods": quantity.MustParse("1000")}}}
	node.Labels = map[string]string{"zone": "here"}
	o.node = must(o.cluster.CoreV1().Nodes().Create(ctx, node, meta.CreateOptions{}))
	o.class = must(o.cluster.ResourceV1().DeviceClasses().Create(ctx, &resource.DeviceClass{ObjectMeta: named}, meta.CreateOptions{}))
	outcomes := map[string]int{}
	for seed := range count {
		outcomes[o.judge(seed)]++
	}
	check(o.cluster.CoreV1().Nodes().Delete(ctx, oracleName, meta.DeleteOptions{}))
	fmt.Println(outcomes)
	if outcomes["allocated"] < count/5 || outcomes["refused"] < count/5 {
		log.Fatal("the random claims do not cover both outcomes")
	}
}

// judge schedules two pods in turn, so that the second finds devices in use. It returns the outcome for the second.
func (o *oracle) judge(seed int) (outcome string) {
	g, api, taken := generator{rand.New(rand.NewPCG(uint64(seed), 0))}, o.cluster.ResourceV1(), sets.New[structured.DeviceID]()
	offered, prefix := g.slices(), fmt.Sprint("s", seed)
	for _, slice := range offered {
		// A pool of another name in each round keeps the devices of earlier rounds from counting as taken.
		slice.Spec.Pool.Name, slice.Labels = prefix+slice.Name, map[string]string{oracleName: ""}
		must(api.ResourceSlices().Create(o.ctx, slice, meta.CreateOptions{}))
	}
	for _, name := range []string{prefix + "-a", prefix + "-b"} {
		var claims []*resource.ResourceClaim
		for index := range pick(g, 1, 1, 2) {
			claims = append(claims, must(api.ResourceClaims("default").Create(o.ctx, g.claim(fmt.Sprint(name, index)), meta.CreateOptions{})))
		}
		theirs, err := o.allocate(offered, taken, claims)
		if err != nil {
			outcome = "skipped"
			break
		}
		ours := o.schedule(name, claims, theirs != nil)
		switch {
		case ours != nil && !o.accepts(offered, taken, claims, ours):
			log.Fatalf("seed %d: Kubernetes does not accept %s for %s of %s", seed, text(ours), text(claims), text(offered))
		case (ours == nil) != (theirs == nil):
			log.Fatalf("seed %d: ours %s, Kubernetes' %s, for %s of %s", seed, text(ours), text(theirs), text(claims), text(offered))
		}
		outcome = map[bool]string{true: "refused", false: "allocated"}[ours == nil]
		for _, allocation := range ours {
			for _, one := range allocation.Devices.Results {
				taken.Insert(structured.MakeDeviceID(one.Driver, one.Pool, one.Device))
			}
		}
	}
	check(o.cluster.CoreV1().Pods("default").DeleteCollection(o.ctx, meta.DeleteOptions{GracePeriodSeconds: new(int64(0))}, meta.ListOptions{LabelSelector: oracleName}))
	check(api.ResourceSlices().DeleteCollection(o.ctx, meta.DeleteOptions{}, meta.ListOptions{LabelSelector: oracleName}))
	return outcome
}

func text(value any) string {
	return string(must(json.Marshal(value)))
}

// allocate asks Kubernetes' allocator. It gives up with an error where a request for all devices breaks a constraint.
func (o *oracle) allocate(offered []*resource.ResourceSlice, taken sets.Set[structured.DeviceID], claims []*resource.ResourceClaim) ([]resource.AllocationResult, error) {
	features := structured.Features{AdminAccess: true, PrioritizedList: true, DeviceTaints: true}
	allocator := must(structured.NewAllocator(o.ctx, features, structured.AllocatedState{AllocatedDevices: taken}, o, offered, o.cache))
	return allocator.Allocate(o.ctx, o.node, claims)
}

// accepts reports whether Kubernetes' allocator arrives at our allocation when each request can have only our choice.
func (o *oracle) accepts(offered []*resource.ResourceSlice, taken sets.Set[structured.DeviceID], claims []*resource.ResourceClaim, ours []resource.AllocationResult) bool {
	var marked []*resource.ResourceSlice
	for _, slice := range offered {
		slice = slice.DeepCopy()
		for _, device := range slice.Spec.Devices {
			device.Attributes["name"] = resource.DeviceAttribute{StringValue: &device.Name}
		}
		marked = append(marked, slice)
	}
	var pinned []*resource.ResourceClaim
	for index, claim := range claims {
		pinned = append(pinned, pin(claim.DeepCopy(), ours[index]))
	}
	theirs, _ := o.allocate(marked, taken, pinned)
	return slices.EqualFunc(ours, theirs, func(a, b resource.AllocationResult) bool { return summary(a) == summary(b) })
}

// pin limits each request of a claim to its devices in an allocation. One for all devices keeps its selectors if it was chosen.
func pin(claim *resource.ResourceClaim, allocation resource.AllocationResult) *resource.ResourceClaim {
	limit := func(name string, mode resource.DeviceAllocationMode, selectors *[]resource.DeviceSelector) {
		own := []string{}
		for _, one := range allocation.Devices.Results {
			if one.Request == name {
				own = append(own, one.Device)
			}
		}
		if mode != resource.DeviceAllocationModeAll || len(own) == 0 {
			expression := fmt.Sprintf(`device.attributes[%q].name in %s`, oracleDriver, text(own))
			*selectors = append(*selectors, resource.DeviceSelector{CEL: &resource.CELDeviceSelector{Expression: expression}})
		}
	}
	for _, request := range claim.Spec.Devices.Requests {
		if exact := request.Exactly; exact != nil {
			limit(request.Name, exact.AllocationMode, &exact.Selectors)
		}
		for index, sub := range request.FirstAvailable {
			limit(request.Name+"/"+sub.Name, sub.AllocationMode, &request.FirstAvailable[index].Selectors)
		}
	}
	return claim
}

func summary(allocation resource.AllocationResult) string {
	var all []string
	for _, one := range allocation.Devices.Results {
		all = append(all, fmt.Sprint(one.Request, " ", one.Pool, " ", one.Device))
	}
	slices.Sort(all)
	var requirements []string
	if selector := allocation.NodeSelector; selector != nil {
		requirements = append(requirements, text(selector.NodeSelectorTerms))
	}
	return strings.Join(append(all, requirements...), ", ")
}

// schedule creates a pod, and returns its claims' allocations, or nil. The scheduler may see the pod before the slices, so
// a refusal counts only after a while if an allocation isExpected.
func (o *oracle) schedule(name string, claims []*resource.ResourceClaim, isExpected bool) (allocations []resource.AllocationResult) {
	pod, pods := &core.Pod{ObjectMeta: meta.ObjectMeta{Name: name, Labels: map[string]string{oracleName: ""}}}, o.cluster.CoreV1().Pods("default")
	pod.Spec = core.PodSpec{
		Containers:   []core.Container{{Name: "c", Image: "none"}},
		NodeSelector: o.node.Labels,
		Tolerations:  []core.Toleration{{Operator: core.TolerationOpExists}},
	}
	for _, claim := range claims {
		pod.Spec.ResourceClaims = append(pod.Spec.ResourceClaims, core.PodResourceClaim{Name: claim.Name, ResourceClaimName: &claim.Name})
	}
	pod = must(pods.Create(o.ctx, pod, meta.CreateOptions{}))
	for begun := time.Now(); pod.Spec.NodeName == ""; pod = must(pods.Get(o.ctx, name, meta.GetOptions{})) {
		isRefused := len(pod.Status.Conditions) > 0 && strings.Contains(pod.Status.Conditions[0].Message, "cannot allocate all claims")
		if isRefused && (!isExpected || time.Since(begun) > 15*time.Second) {
			check(pods.Delete(o.ctx, name, meta.DeleteOptions{}))
			return nil
		}
		if time.Since(begun) > time.Minute {
			log.Fatalf("pod %s is neither scheduled nor refused: %s", name, text(pod.Status))
		}
		time.Sleep(10 * time.Millisecond)
	}
	for _, claim := range claims {
		allocations = append(allocations, *must(o.cluster.ResourceV1().ResourceClaims("default").Get(o.ctx, claim.Name, meta.GetOptions{})).Status.Allocation)
	}
	return allocations
}
