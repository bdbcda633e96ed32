package sandbox

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// gpuAccess is what a program with GPUs gets in addition, so that CUDA can start.
type gpuAccess struct {
	devices     []string // the device files of the driver and of all GPUs
	libraryPath string   // the value of libraryPathEnvVar; may be empty
	// writesToProc lets the program write to the files in /proc, as it always may at LevelFull unless it is root. CUDA
	// writes only its threads' names there, but a Landlock rule can't name the folders of processes that start later.
	// Landlock still hides the memory, environment and descriptors of processes outside the sandbox.
	writesToProc bool
	refusal      error // why the program can't run in a sandbox; usually nil
}

// libraryPathEnvVar leads to the driver's libraries on Google Kubernetes Engine and in NVIDIA's container images.
const libraryPathEnvVar = "LD_LIBRARY_PATH"

// errGPUsAsRoot exists because root needs no capability to change the kernel's settings in a writable /proc, and could
// leave the sandbox that way.
var errGPUsAsRoot = errors.New("this version of NVIDIA's driver must write to /proc, which the sandbox cannot allow for root: " +
	"run the worker as a user other than root")

// prepareGPUs does what CUDA cannot do inside a sandbox, and warns if programs will be unable to use the GPUs.
func (iso *Isolator) prepareGPUs() {
	if !iso.IsSandboxed() {
		return
	}
	if err := iso.GPUDriver.EnsureUnifiedMemoryDevice(); err != nil {
		iso.Logger.Warn("CUDA cannot start in the sandbox, because /dev/nvidia-uvm is missing",
			"reason", err, "hint", "run nvidia-modprobe -u -c=0 as root after each boot")
	}
	if iso.GPUDriver.WritesToProc() && os.Geteuid() == 0 {
		iso.Logger.Warn("this worker refuses programs that need a GPU", "reason", errGPUsAsRoot)
	}
}

// grantGPUAccess lets the isolator's programs use the GPUs.
func (iso *Isolator) grantGPUAccess() {
	iso.gpuAccess = gpuAccess{devices: iso.GPUDriver.DeviceFiles(), libraryPath: iso.trustedLibraryPath()}
	iso.dataMountArgs = slices.Concat(iso.dataMountArgs, readOnlyMountArgs(iso.gpuAccess.devices))

	switch {
	case !iso.GPUDriver.WritesToProc():
	case os.Geteuid() == 0:
		iso.gpuAccess.refusal = errGPUsAsRoot
	default:
		iso.gpuAccess.writesToProc = true
	}
}

// trustedLibraryPath returns the worker's library path without the folders that a job controls, because a library
// there would run the job's code in any allowed program. A relative or empty entry refers to the job's uploads.
func (iso *Isolator) trustedLibraryPath() string {
	folders := strings.FieldsFunc(os.Getenv(libraryPathEnvVar), func(c rune) bool { return c == ':' || c == ';' })
	folders = slices.DeleteFunc(folders, func(folder string) bool {
		return !filepath.IsAbs(folder) || iso.CheckUnwritable != nil && iso.CheckUnwritable(folder) != nil
	})
	return strings.Join(folders, ":")
}
