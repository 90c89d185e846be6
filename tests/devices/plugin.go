package main

import (
	"context"
	"log"
	"net"
	"os"
	"path"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	api "k8s.io/kubelet/pkg/apis/deviceplugin/v1beta1"
	registration "k8s.io/kubelet/pkg/apis/pluginregistration/v1"
)

// plugin offers the devices a and b, and prefers b. A device is unhealthy while the file /run/broken-ID exists.
type plugin struct {
	api.UnimplementedDevicePluginServer
	registration.UnimplementedRegistrationServer
	resource string
}

// runPlugin registers at the kubelet's socket, or with a socket of its own in plugins_registry.
func runPlugin(ctx context.Context, resource string, inRegistry bool) {
	own, folder := &plugin{resource: resource}, api.DevicePluginPath
	if inRegistry {
		folder = "/var/lib/kubelet/plugins_registry"
	}
	socket := path.Join(folder, path.Base(resource)+".sock")
	for ctx.Err() == nil {
		_ = os.Remove(socket)
		server, listener := grpc.NewServer(), must(net.Listen("unix", socket))
		api.RegisterDevicePluginServer(server, own)
		registration.RegisterRegistrationServer(server, own)
		go func() { _ = server.Serve(listener) }()
		var err error
		if !inRegistry {
			request := &api.RegisterRequest{Version: api.Version, Endpoint: path.Base(socket), ResourceName: resource}
			_, err = api.NewRegistrationClient(dial(api.KubeletSocket)).Register(ctx, request)
		}
		// A kubelet that starts removes the socket.
		for again := true; again; again = err == nil && ctx.Err() == nil && exists(socket) {
			time.Sleep(200 * time.Millisecond)
		}
		server.Stop()
	}
}

func exists(file string) bool {
	_, err := os.Stat(file)
	return err == nil
}

func (p *plugin) GetInfo(context.Context, *registration.InfoRequest) (*registration.PluginInfo, error) {
	return &registration.PluginInfo{Type: registration.DevicePlugin, Name: p.resource, SupportedVersions: api.SupportedVersions[:]}, nil
}

func (*plugin) NotifyRegistrationStatus(context.Context, *registration.RegistrationStatus) (*registration.RegistrationStatusResponse, error) {
	return &registration.RegistrationStatusResponse{}, nil
}

func (*plugin) GetDevicePluginOptions(context.Context, *api.Empty) (*api.DevicePluginOptions, error) {
	return &api.DevicePluginOptions{PreStartRequired: true, GetPreferredAllocationAvailable: true}, nil
}

func (*plugin) ListAndWatch(_ *api.Empty, stream grpc.ServerStreamingServer[api.ListAndWatchResponse]) error {
	for last := ""; stream.Context().Err() == nil; time.Sleep(200 * time.Millisecond) {
		list := &api.ListAndWatchResponse{}
		for _, id := range []string{"a", "b"} {
			device := &api.Device{ID: id, Health: api.Healthy, Topology: &api.TopologyInfo{Nodes: []*api.NUMANode{{ID: 1}}}}
			if exists("/run/broken-" + id) {
				device.Health = api.Unhealthy
			}
			list.Devices = append(list.Devices, device)
		}
		if list.String() != last {
			last = list.String()
			if err := stream.Send(list); err != nil {
				return err
			}
		}
	}
	return nil
}

func (*plugin) GetPreferredAllocation(_ context.Context, request *api.PreferredAllocationRequest) (*api.PreferredAllocationResponse, error) {
	wanted := request.ContainerRequests[0]
	ids := slices.Sorted(slices.Values(wanted.AvailableDeviceIDs))
	preferred := &api.ContainerPreferredAllocationResponse{DeviceIDs: ids[len(ids)-int(wanted.AllocationSize):]}
	return &api.PreferredAllocationResponse{ContainerResponses: []*api.ContainerPreferredAllocationResponse{preferred}}, nil
}

func (*plugin) Allocate(_ context.Context, request *api.AllocateRequest) (*api.AllocateResponse, error) {
	ids := strings.Join(slices.Sorted(slices.Values(request.ContainerRequests[0].DevicesIds)), "")
	log.Println("allocate", ids)
	return &api.AllocateResponse{ContainerResponses: []*api.ContainerAllocateResponse{{
		Envs:        map[string]string{"FUSE": ids},
		Devices:     []*api.DeviceSpec{{HostPath: "/dev/fuse", ContainerPath: "/dev/fuse", Permissions: "rw"}},
		Mounts:      []*api.Mount{{HostPath: "/etc/hostname", ContainerPath: "/node", ReadOnly: true}},
		Annotations: map[string]string{"example.com/fuse": ids},
	}}}, nil
}

func (*plugin) PreStartContainer(_ context.Context, request *api.PreStartContainerRequest) (*api.PreStartContainerResponse, error) {
	log.Println("start", strings.Join(request.DevicesIds, ""))
	return &api.PreStartContainerResponse{}, nil
}
