//go:build unix

package main_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// These tests run the clients that docs/guides/api.md shows, against a real cluster.

// needPython skips the test if Python lacks one of the modules.
func needPython(t *testing.T, modules string) {
	t.Helper()
	longtest.Skip(t)
	if out, err := exec.Command("python3", "-c", "import "+modules).CombinedOutput(); err != nil {
		t.Skipf("SKIPPED: no Python with %s: %v %s", modules, err, out)
	}
}

// stubs generates Python code using only the files in proto/, and returns the folder with that code.
func (w *world) stubs() string {
	w.Helper()
	protos, err := filepath.Glob("../../proto/millrace/v1/*.proto")
	if err != nil || len(protos) == 0 {
		w.Fatalf("no protos: %v", err)
	}
	folder := w.TempDir()
	args := append([]string{"-m", "grpc_tools.protoc", "-I../../proto", "--python_out=" + folder, "--grpc_python_out=" + folder}, protos...)
	if out, err := exec.Command("python3", args...).CombinedOutput(); err != nil {
		w.Fatalf("generate stubs: %v\n%s", err, out)
	}
	return folder
}

// python runs a Python example, with the generated stubs if it needs them.
func (w *world) python(stubs, example string, args ...string) outcome {
	w.Helper()
	script, err := filepath.Abs(filepath.Join("../../examples/python", example))
	if err != nil {
		w.Fatal(err)
	}
	cmd := w.command()
	cmd.Args = append([]string{"python3", script}, args...)
	if cmd.Path, err = exec.LookPath("python3"); err != nil {
		w.Fatal(err)
	}
	cmd.Env = append(cmd.Env, "PYTHONPATH="+stubs)
	return w.finish(cmd)
}

func TestPythonSubmits(t *testing.T) {
	needPython(t, "grpc_tools, grpc")
	w := parallel(t, map[string]string{"a.txt": "one two\nthree\n", "b.txt": "four\n"})
	c := w.newCluster(1)
	stubs := w.stubs()
	c.done(c.python(stubs, "submit.py", c.server(), w.path("*.txt")), "3\n1\n", "19 of 19")
	got := c.python(stubs, "submit.py", c.server(), w.path("none.txt"))
	c.want(got, 1, "", "none.txt")
}

func TestOtherClientsReadWholeResults(t *testing.T) {
	needSQL(t)
	needPython(t, "grpc_tools, pyarrow, polars")
	rows := []byte("n\n")
	for i := range 4000 {
		rows = fmt.Appendln(rows, i)
	}
	c := parallel(t, map[string]string{"rows.csv": string(rows), "empty.txt": ""}).newCluster(1)
	c.done(c.python(c.stubs(), "../../cmd/millrace/testdata/stubs_client.py", c.server()), "")

	protos, err := filepath.Abs("../../proto")
	if err != nil {
		t.Fatal(err)
	}
	id := fmt.Sprintf(`{"id": %q}`, c.begin("--sql", "SELECT n FROM input", "--batch", "1/4", "rows.csv"))
	got := c.curl("-plaintext", "-import-path", protos, "-proto", "millrace/v1/job_service.proto", "-d", id, c.server(), "millrace.v1.JobService/ReadResult")
	var file bytes.Buffer
	for chunks := json.NewDecoder(strings.NewReader(got.stdout)); chunks.More(); {
		var chunk struct{ Data []byte }
		if err := chunks.Decode(&chunk); err != nil {
			t.Fatal(err)
		}
		file.Write(chunk.Data)
	}
	count := exec.Command("python3", "-c", "import sys, pyarrow; print(pyarrow.ipc.open_stream(sys.stdin.buffer.read()).read_all().num_rows)")
	count.Stdin = &file
	if out, err := count.CombinedOutput(); string(out) != "4000\n" {
		t.Errorf("grpcurl got %s rows, want 4000: %v %s", out, err, got.stderr)
	}
}

// grpcurl returns the path of grpcurl. If it is not installed, the first call builds it.
var grpcurl = sync.OnceValues(func() (string, error) {
	if path, err := exec.LookPath("grpcurl"); err == nil {
		return path, nil
	}
	out, err := exec.Command("go", "tool", "-modfile=../../scripts/tools/go.mod", "-n", "grpcurl").Output()
	return strings.TrimSpace(string(out)), err
})

// curl calls a method with grpcurl, which finds it by gRPC reflection.
func (c *cluster) curl(args ...string) outcome {
	c.Helper()
	path, err := grpcurl()
	if err != nil {
		c.Skipf("SKIPPED: no grpcurl: %v", err)
	}
	cmd := c.command()
	cmd.Path, cmd.Args = path, append([]string{"grpcurl"}, args...)
	return c.finish(cmd)
}

func TestGrpcurl(t *testing.T) {
	w := parallel(t, map[string]string{"a.txt": "one two\nthree\n"})
	c := w.newCluster(1)
	services := "grpc.health.v1.Health\ngrpc.reflection.v1.ServerReflection\ngrpc.reflection.v1alpha.ServerReflection\n" +
		"millrace.v1.FleetService\nmillrace.v1.IdentityService\nmillrace.v1.InspectService\nmillrace.v1.JobService\n"
	c.done(c.curl("-plaintext", c.server(), "list"), services)
	spec := fmt.Sprintf(`{"spec": {"source": {"files": [%q]}, "stages": [{"command": "wc -w"}]}, "key": "nightly"}`, w.path("*.txt"))
	var submitted struct{ Job struct{ ID string } }
	got := c.curl("-plaintext", "-d", spec, c.server(), "millrace.v1.JobService/SubmitJob")
	if err := json.Unmarshal([]byte(got.stdout), &submitted); err != nil {
		t.Fatalf("%v: %+v", err, got)
	}
	id := fmt.Sprintf(`{"id": %q}`, submitted.Job.ID)
	if got := c.curl("-plaintext", "-d", id, c.server(), "millrace.v1.JobService/WatchJob"); !strings.Contains(got.stdout, `"state": "JOB_STATE_DONE"`) {
		t.Errorf("%+v", got)
	}
	if got := c.curl("-plaintext", "-d", id, c.server(), "millrace.v1.JobService/ReadResult"); !strings.Contains(got.stdout, `"data": "Mwo="`) {
		t.Errorf("%+v", got)
	}
	if got := c.curl("-plaintext", c.server(), "millrace.v1.FleetService/ListWorkers"); !strings.Contains(got.stdout, `"state": "WORKER_STATE_READY"`) {
		t.Errorf("%+v", got)
	}
	if got := c.curl("-plaintext", "-d", `{"id": "none"}`, c.server(), "millrace.v1.JobService/GetJob"); got.status == 0 || !strings.Contains(got.stderr, "NotFound") {
		t.Errorf("%+v", got)
	}
}

// Clients that verify host names, such as grpcurl, accept the host names in Millrace's certificates.
func TestGrpcurlWithTLS(t *testing.T) {
	c := secured(t)
	for _, more := range [][]string{nil, {"-authority", "coordinator"}} {
		args := append([]string{"-cacert", "pki/ca.crt", "-cert", "pki/client.crt", "-key", "pki/client.key"}, more...)
		got := c.curl(append(args, c.server(), "millrace.v1.FleetService/ListWorkers")...)
		if got.status != 0 || !strings.Contains(got.stdout, `"name": "w1"`) {
			t.Errorf("%v: %+v", more, got)
		}
	}
}

func TestGoClient(t *testing.T) {
	w := parallel(t, map[string]string{"a.txt": "one two\nthree\n", "b.txt": "four\n"})
	c := w.newCluster(1)
	client := filepath.Join(t.TempDir(), "submit")
	build := exec.Command("go", "build", "-o", client, "../../examples/submit")
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	cmd := w.command(c.server(), "a.txt", "b.txt")
	cmd.Path = client
	c.done(w.finish(cmd), "3\n1\nwords: 2 batches\n")
}
