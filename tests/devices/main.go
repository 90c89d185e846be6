// Command devices judges Trireme's handling of devices with Kubernetes' published libraries.
// The chapter devices of tests/hosts runs it.
//
//	devices plugin RESOURCE [registry]   a device plugin that offers /dev/fuse as the devices a and b
//	devices driver NODE [v1beta1]        a DRA driver that offers it as fuse-0 to fuse-2
//	devices resources                    prints what the pod resources API says
//	devices oracle COUNT                 compares the scheduler with Kubernetes' allocator on random claims
//	devices cloud                        Kubernetes' cloud node controller on a mock cloud, for the chapter dual-stack
//
// KUBECONFIG names the cluster.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"syscall"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/clientcmd"
	podresources "k8s.io/kubelet/pkg/apis/podresources/v1"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	args := append(os.Args[1:], "", "", "")
	switch args[0] {
	case "plugin":
		runPlugin(ctx, args[1], args[2] == "registry")
	case "driver":
		runDriver(ctx, args[1], args[2] == "v1beta1")
	case "resources":
		printResources(ctx)
	case "oracle":
		runOracle(ctx, must(strconv.Atoi(args[1])))
	case "cloud":
		runCloud(ctx)
	default:
		log.Fatal("usage: devices plugin | driver | resources | oracle | cloud")
	}
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func connect() kubernetes.Interface {
	config := must(clientcmd.BuildConfigFromFlags("", os.Getenv("KUBECONFIG")))
	config.QPS = -1
	return must(kubernetes.NewForConfig(config))
}

func dial(socket string) *grpc.ClientConn {
	return must(grpc.NewClient("unix://"+socket, grpc.WithTransportCredentials(insecure.NewCredentials())))
}

func printResources(ctx context.Context) {
	kubelet := podresources.NewPodResourcesListerClient(dial("/var/lib/kubelet/pod-resources/kubelet.sock"))
	for _, one := range must(kubelet.GetAllocatableResources(ctx, &podresources.AllocatableResourcesRequest{})).Devices {
		fmt.Println("allocatable", one.ResourceName, one.DeviceIds[0], "numa", one.Topology.Nodes[0].ID)
	}
	for _, listed := range must(kubelet.List(ctx, &podresources.ListPodResourcesRequest{})).PodResources {
		request := &podresources.GetPodResourcesRequest{PodName: listed.Name, PodNamespace: listed.Namespace}
		for _, container := range must(kubelet.Get(ctx, request)).PodResources.Containers {
			for _, one := range container.Devices {
				fmt.Println(listed.Name, container.Name, one.ResourceName, strings.Join(one.DeviceIds, ","))
			}
			for _, claim := range container.DynamicResources {
				for _, one := range claim.ClaimResources {
					fmt.Println(listed.Name, container.Name, claim.ClaimName, one.DriverName, one.PoolName, one.DeviceName, one.CdiDevices[0].Name)
				}
			}
		}
	}
}
