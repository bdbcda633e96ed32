package command

import (
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/processors/command/gpu"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	"github.com/millrace/millrace/internal/tests/must"
)

// withGPU returns the worker as it runs a program with one GPU. The mock driver has the given version and extra files.
func (f sandboxedWorker) withGPU(t *testing.T, version string, files map[string]string) sandboxedWorker {
	t.Helper()
	always := map[string]string{"sys/module/nvidia/version": version + "\n", "dev/nvidiactl": "", "dev/nvidia0": ""}
	for name, text := range mergeMaps(always, files) {
		path := filepath.Join(f.dir, "driver", name)
		must.OK(t, os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, []byte(text), 0o755))
	}
	config := f.Config
	config.GPUDriver = gpu.Driver(f.dir + "/driver")
	f.Isolator = must.Get(sandbox.Open(config)).ForUser("ann", []string{"0"})
	return f
}

// rerunWithoutRoot runs the test again as an ordinary user if this process is root. It reports whether it did so.
func rerunWithoutRoot(t *testing.T) bool {
	if os.Geteuid() != 0 {
		if os.Getenv(levelEnvVar) == string(sandbox.LevelLandlock) {
			t.Setenv("PATH", pathWithFailingBwrap(t)) // this user can't read the one that root has made
		}
		return false
	}

	const nobody = 65534
	test := exec.Command("/proc/self/exe", "-test.v", "-test.run=^"+t.Name()+"$")
	test.Args[0] = os.Args[0]
	test.Dir = "/"
	test.Env = append(os.Environ(), "TMPDIR=/tmp")
	test.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: nobody, Gid: nobody}}
	if out, err := test.CombinedOutput(); err != nil {
		t.Errorf("%v: %s", err, out)
	} else if strings.Contains(string(out), "--- SKIP") {
		t.Skipf("%s", out)
	}
	return true
}

// nameThreadScript names a thread of a child process, and opens the file with the same flags as CUDA.
const nameThreadScript = `sh -c 'printf cuda-worker >/proc/self/task/$$/comm && cat /proc/$$/comm'; exit $?`

func TestSandbox_LetsCUDANameThreadsAndHidesSecrets(t *testing.T) {
	if rerunWithoutRoot(t) {
		return
	}
	plain := newSandboxedWorker(t)
	f := plain.withGPU(t, "570.211.01", map[string]string{"dev/nvidia-caps/nvidia-cap66": "mig\n"})
	if out, err := f.run(t, "cat @/driver/dev/nvidia-caps/nvidia-cap66; "+nameThreadScript); err != nil || out != "mig\ncuda-worker\n" {
		t.Errorf("got %q, %v", out, err)
	}

	f.checkSnoopingAndEscapesFail(t)
	if f.Level() != sandbox.LevelLandlock {
		return
	}
	if _, err := plain.run(t, nameThreadScript); err == nil {
		t.Error("a program without a GPU can write to /proc")
	}
	f.checkSameUserAttacks(t, []string{"0"}, "raise the worker's OOM score\n")
}

// Root could change the kernel's settings in a writable /proc.
func TestSandbox_RootKeepsProcReadOnlyWithGPU(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("SKIPPED: this test needs root")
	}
	f := newSandboxedWorker(t)
	if _, err := f.withGPU(t, "570.211.01", nil).run(t, "true"); err == nil || !strings.Contains(err.Error(), "other than root") {
		t.Errorf("with a driver that writes to /proc: got %v", err)
	}
	if out, err := f.withGPU(t, "550.54.15", nil).run(t, "echo ran; "+nameThreadScript); err == nil || out != "ran\n" {
		t.Errorf("with an older driver: got %q, %v", out, err)
	}
}

func TestSandbox_PassesSafeLibraryPathToGPUPrograms(t *testing.T) {
	f := newSandboxedWorker(t)
	roots := must.Get(dataroots.Open(f.DataRoots))
	defer roots.Close()
	f.CheckUnwritable = roots.CheckNotWritableByJobs
	t.Setenv("LD_LIBRARY_PATH", "/usr/local/nvidia/lib64:lib:"+f.dir+"/data/lib:/usr/lib;.:/opt/cuda:")

	const script = `echo "${LD_LIBRARY_PATH-unset}"`
	if out, err := f.run(t, script); err != nil || out != "unset\n" {
		t.Errorf("without a GPU: got %q, %v", out, err)
	}
	if out, err := f.withGPU(t, "550.54.15", nil).run(t, script); err != nil || out != "/usr/local/nvidia/lib64:/usr/lib:/opt/cuda\n" {
		t.Errorf("with a GPU: got %q, %v", out, err)
	}
}

func TestSandbox_CreatesUnifiedMemoryDevice(t *testing.T) {
	f := newSandboxedWorker(t)
	var log strings.Builder
	f.Logger = slog.New(slog.NewTextHandler(&log, nil))
	f.withGPU(t, "550.54.15", nil)
	if !strings.Contains(log.String(), "nvidia-uvm") {
		t.Errorf("no warning without the helper: %s", &log)
	}

	log.Reset()
	const helper = "#!/bin/sh\n" + `[ "$*" = "-u -c=0" ] && echo uvm >"${0%/usr/bin/*}/dev/nvidia-uvm"`
	out, err := f.withGPU(t, "550.54.15", map[string]string{"usr/bin/nvidia-modprobe": helper}).run(t, "cat @/driver/dev/nvidia-uvm")
	if err != nil || out != "uvm\n" || strings.Contains(log.String(), "nvidia-uvm") {
		t.Errorf("got %q, %v, and the log %s", out, err, &log)
	}
}
