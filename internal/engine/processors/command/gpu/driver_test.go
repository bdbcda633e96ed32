package gpu

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
)

func TestDriver_ListsMIGDevicesByUUID(t *testing.T) {
	const instance = "proc/driver/nvidia/capabilities/gpu1/mig/gi7/access"
	const tool = `#!/bin/sh
[ "$*" = -L ] && cat <<E
GPU 0: NVIDIA A30 (UUID: GPU-0a)
GPU 1: NVIDIA A30 (UUID: GPU-1b)
  MIG 1g.6gb      Device  0: (UUID: MIG-2c)
  MIG 1g.6gb      Device  1: (UUID: MIG-3d)
GPU 2: A100-SXM4-40GB (UUID: GPU-4e)
  MIG 1g.5gb Device 0: (UUID: MIG-GPU-4e/7/0)
E`
	for _, c := range []struct{ files, want string }{
		{"usr/bin/nvidia-smi", "0,1,2"},
		{instance, "0,1,2"},
		{instance + " usr/bin/nvidia-smi", "GPU-0a,MIG-2c,MIG-3d,MIG-GPU-4e/7/0"},
		{instance + " usr/local/nvidia/bin/nvidia-smi", "GPU-0a,MIG-2c,MIG-3d,MIG-GPU-4e/7/0"},
	} {
		root := t.TempDir()
		for _, name := range strings.Fields("dev/nvidiactl dev/nvidia0 dev/nvidia2 dev/nvidia5 " + c.files) {
			path := filepath.Join(root, name)
			must.OK(t, os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, []byte(tool), 0o755))
		}
		if got := strings.Join(Driver(root).listDevices(), ","); got != c.want {
			t.Errorf("with %s: got %s, want %s", c.files, got, c.want)
		}
		if _, err := ResolveDevices(c.want); err != nil {
			t.Error(err)
		}
	}
}
