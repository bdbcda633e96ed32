package gpu

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/contract/resources"
)

// Driver is an installation of NVIDIA's driver, given as the folder that contains its /dev, /proc, /sys and /usr. The
// empty Driver has no files.
type Driver string

// SystemDriver is the driver of this machine.
const SystemDriver Driver = "/"

// findFiles returns the driver's files that match a pattern.
func (d Driver) findFiles(pattern string) []string {
	if d == "" {
		return nil
	}
	files, _ := filepath.Glob(filepath.Join(string(d), pattern))
	return files
}

// DeviceFiles returns the device files of the driver and of all GPUs, and the folder with those of MIG devices. A
// process must see all of them, because otherwise CUDA would number the GPUs differently.
func (d Driver) DeviceFiles() []string { return d.findFiles("dev/nvidia*") }

// listDevices returns the names of all GPUs. A GPU that is partitioned with MIG (Multi-Instance GPU) has one device
// file, but CUDA can use only its instances, and selects these by UUID. The UUIDs come from nvidia-smi, which is slow
// to start and therefore runs only if an instance exists.
func (d Driver) listDevices() (names []string) {
	if len(d.findFiles("proc/driver/nvidia/capabilities/gpu*/mig/gi*")) > 0 {
		if listing, err := d.runTool("nvidia-smi", "-L"); err == nil {
			names = parseDeviceUUIDs(listing)
		}
	}

	if len(names) == 0 {
		// CUDA numbers the GPUs from 0, regardless of which device files a container has.
		for i := range d.findFiles("dev/nvidia[0-9]*") {
			names = append(names, strconv.Itoa(i))
		}
	}
	return names[:min(len(names), resources.MaxGPUs)]
}

// parseDeviceUUIDs returns the usable devices in the output of nvidia-smi -L, which lists each GPU before its MIG
// devices. A GPU that has such devices is replaced by them.
func parseDeviceUUIDs(listing string) (uuids []string) {
	parent := ""
	for line := range strings.Lines(listing) {
		_, uuid, _ := strings.Cut(line, "(UUID: ")
		uuid, _, _ = strings.Cut(uuid, ")")
		switch {
		case strings.HasPrefix(uuid, "GPU-"):
			parent = uuid
			uuids = append(uuids, uuid)
		case strings.HasPrefix(uuid, "MIG-"):
			uuids = append(slices.DeleteFunc(uuids, func(listed string) bool { return listed == parent }), uuid)
		}
	}
	return uuids
}

// WritesToProc reports whether CUDA fails to start unless it can name its threads by writing to
// /proc/self/task/TID/comm, as it does since version 570 of the driver.
func (d Driver) WritesToProc() bool {
	const firstVersion = 570
	var version int
	for _, file := range d.findFiles("sys/module/nvidia/version") {
		text, _ := os.ReadFile(file)
		_, _ = fmt.Sscanf(string(text), "%d", &version)
	}
	return version >= firstVersion
}

// EnsureUnifiedMemoryDevice creates /dev/nvidia-uvm if the driver is loaded without it. On some hosts, the first CUDA
// program creates that file by running a setuid helper, which cannot work in a sandbox.
func (d Driver) EnsureUnifiedMemoryDevice() error {
	if len(d.findFiles("dev/nvidiactl")) == 0 || len(d.findFiles("dev/nvidia-uvm")) > 0 {
		return nil
	}
	_, err := d.runTool("nvidia-modprobe", "-u", "-c=0")
	return err
}

// toolTimeout limits the run of one of the driver's tools, which can hang if a GPU is broken.
const toolTimeout = 30 * time.Second

// runTool runs one of the driver's tools, and returns its output. It ignores the PATH, which may contain folders that
// jobs can write to. Google Kubernetes Engine installs the tools in the second folder.
func (d Driver) runTool(name string, args ...string) (string, error) {
	paths := slices.Concat(d.findFiles("usr/bin/"+name), d.findFiles("usr/local/nvidia/bin/"+name))
	if len(paths) == 0 {
		return "", fmt.Errorf("%s is not installed in /usr/bin", name)
	}

	ctx, cancel := context.WithTimeout(context.Background(), toolTimeout)
	defer cancel()
	out, err := exec.CommandContext(ctx, paths[0], args...).Output()
	if err != nil {
		return "", fmt.Errorf("run %s: %w", name, err)
	}
	return string(out), nil
}
