// Package gpu finds a machine's NVIDIA GPUs, and names them as CUDA_VISIBLE_DEVICES does. It doesn't test whether
// a GPU works, and leaves it to package sandbox to give programs access.
package gpu

import (
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"

	"github.com/millrace/millrace/internal/contract/resources"
)

// VisibleDevicesEnvVar is the environment variable that tells a process which GPUs it may use.
const VisibleDevicesEnvVar = "CUDA_VISIBLE_DEVICES"

var deviceNamePattern = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`^\w[\w/-]{0,99}$`) })

// ResolveDevices parses a list of GPUs such as "0,1" or "none". If the list is empty, it returns the GPUs named in
// CUDA_VISIBLE_DEVICES, or else all GPUs of the machine.
func ResolveDevices(list string) ([]string, error) {
	switch list {
	case "":
		return visibleDevices(), nil
	case "none":
		return nil, nil
	}

	names, complete := parseDeviceList(list)
	if !complete {
		return nil, fmt.Errorf("--gpu-devices is %.200q: list up to %d different GPUs, such as 0,1, or write none", list, resources.MaxGPUs)
	}
	return names, nil
}

func visibleDevices() (names []string) {
	if list, set := os.LookupEnv(VisibleDevicesEnvVar); set {
		names, _ = parseDeviceList(list)
		return names
	}
	return SystemDriver.listDevices()
}

// parseDeviceList parses a list as CUDA does: up to its first invalid entry, such as -1.
func parseDeviceList(list string) (names []string, complete bool) {
	for name := range strings.SplitSeq(list, ",") {
		name = strings.TrimSpace(name)
		if !deviceNamePattern().MatchString(name) || slices.Contains(names, name) || len(names) == resources.MaxGPUs {
			return names, false
		}
		names = append(names, name)
	}
	return names, true
}
