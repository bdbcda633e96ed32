//go:build unix

package e2e

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"os"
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

// spawnPython starts a script of the repository, which can import the package millrace.
func (c *cluster) spawnPython(script string, args ...string) *process {
	c.Helper()
	root, err := filepath.Abs("../../..")
	if err != nil {
		c.Fatal(err)
	}
	command := []string{"PYTHONPATH=" + filepath.Join(root, "python/src"), "python3", filepath.Join(root, script)}
	return c.spawn("env", append(command, args...)...)
}

// wantProcessOutput checks the rest of a process's output, and that the process succeeds.
func (c *cluster) wantProcessOutput(p *process, want string) {
	c.Helper()
	got, err := io.ReadAll(p.out)
	if err != nil || string(got) != want {
		c.Errorf("got %d bytes, %.100q, and the error %v; want %d bytes, %.100q", len(got), got, err, len(want), want)
	}
	c.awaitExit(p, 0)
}

const pythonClient, pythonClientModules = "examples/python/submit.py", "grpc, grpc_status.rpc_status"

func TestClient_PythonFindsLeader(t *testing.T) {
	needPython(t, pythonClientModules)
	p := newParallelEnv(t, map[string]string{"a.txt": "one two\nthree\n", "b.txt": "four\n"}).newFailoverCluster(1)
	servers := p.standby.startupFields["listen"] + "," + p.serverAddress()
	p.wantProcessOutput(p.spawnPython(pythonClient, servers, "wc -w", p.path("*.txt")), "3\n1\n")
	p.awaitExit(p.spawnPython(pythonClient, servers, "wc -w", p.path("none.txt")), 1, "none.txt")
}

func TestClient_PythonReportsLastError(t *testing.T) {
	needPython(t, pythonClientModules)
	const runWithoutPauses = "import runpy, sys, time; time.sleep = lambda _: None; runpy.run_path(sys.argv.pop(1))"
	cmd := exec.Command("python3", "-c", runWithoutPauses, "../../../"+pythonClient, "127.0.0.1:1", "cat", "/a.txt")
	cmd.Env = append(os.Environ(), "PYTHONPATH=../../../python/src")
	if out, err := cmd.CombinedOutput(); err == nil || !strings.Contains(string(out), "refused") {
		t.Errorf("got %v and the output %q, want the connection's error", err, out)
	}
}

// startTCPBalancer starts a load balancer, and returns its address. It forwards connections to the servers in turn,
// without health checks, so its clients also reach standbys and dead coordinators.
func startTCPBalancer(t *testing.T, servers ...string) string {
	return startTCPProxy(t, func(to io.Writer, from io.Reader, _ bool) { io.Copy(to, from) }, servers...)
}

// startTCPProxy is like startTCPBalancer, but calls copyData for each direction of a connection.
func startTCPProxy(t *testing.T, copyData func(to io.Writer, from io.Reader, isResponse bool), servers ...string) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })
	forward := func(to, from net.Conn, isResponse bool) {
		copyData(to, from, isResponse)
		to.Close()
	}
	go func() {
		for i := 0; ; i++ {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			server, err := net.Dial("tcp", servers[i%len(servers)])
			if err != nil {
				client.Close()
				continue
			}
			go forward(server, client, false)
			go forward(client, server, true)
		}
	}()
	return listener.Addr().String()
}

func TestClient_PythonSurvivesKilledLeaders(t *testing.T) {
	needPython(t, pythonClientModules)
	t.Run("directly", func(t *testing.T) { killLeadersOfPythonClient(t, false) })
	t.Run("behind a TCP load balancer", func(t *testing.T) { killLeadersOfPythonClient(t, true) })
}

// killLeadersOfPythonClient kills one leader while a batch runs, and the next one while the client reads the result.
func killLeadersOfPythonClient(t *testing.T, balanced bool) {
	// The result has 70 MB. That is more than gRPC buffers, so the second kill breaks the read.
	const last = 9_000_000
	p := newParallelEnv(t, map[string]string{
		"a.txt":    "1 1000\n",
		"b.txt":    fmt.Sprintln(1001, last),
		"count.sh": `read from to; if [ $from != 1 ]; then echo ready >"$1/running"; read _ <"$1/proceed"; fi; seq $from $to`,
	}).newFailoverCluster(0)
	p.makeFIFO("running")
	p.makeFIFO("proceed")
	p.startWorker("w1", "--sandbox", "off")
	servers := []string{p.standby.startupFields["listen"], p.serverAddress()}
	if balanced {
		servers = []string{startTCPBalancer(t, servers...)}
	}
	command := fmt.Sprintf("sh %q %q", p.path("count.sh"), p.dir)
	client := p.spawnPython(pythonClient, strings.Join(servers, ","), command, p.path("*.txt"))

	p.waitForReady("running")
	p.coordinator.kill()
	p.awaitTakeover()
	p.standby = p.restartAsStandby(p.standby)
	p.write("proceed", "\n")

	if _, err := client.out.Peek(1); err != nil {
		t.Fatalf("no result: %v\n%s", err, client.log)
	}
	p.coordinator.kill()

	var want []byte
	for n := 1; n <= last; n++ {
		want = fmt.Appendln(want, n)
	}
	p.wantProcessOutput(client, string(want))
	p.wantOnlyJob()
}

func TestClient_PythonRetriesOnlyFailovers(t *testing.T) {
	needPython(t, pythonClientModules)
	c := newParallelEnv(t, map[string]string{"a.txt": "one two\n"}).newCluster(0)
	c.checkRetriesOnlyFailovers(func(servers string) *process { return c.spawnPython(pythonClient, servers, "wc -w", c.path("a.txt")) }, "2\n")
}

func TestClient_StubsAndGrpcurlReadCompleteResults(t *testing.T) {
	needSQL(t)
	needPython(t, "grpc, google.protobuf, pyarrow, polars")
	rows := []byte("n\n")
	for i := range 4000 {
		rows = fmt.Appendln(rows, i)
	}
	c := newParallelEnv(t, map[string]string{"rows.csv": string(rows), "empty.txt": ""}).newCluster(1)
	c.wantProcessOutput(c.spawnPython("internal/tests/e2e/testdata/stubs_client.py", c.serverAddress()), "")

	protos, err := filepath.Abs("../../../proto")
	if err != nil {
		t.Fatal(err)
	}
	id := fmt.Sprintf(`{"id": %q}`, c.submitAsync("--sql", "SELECT n FROM input", "--batch", "1/4", "rows.csv"))
	got := c.runGrpcurl("-plaintext", "-import-path", protos, "-proto", "millrace/v1/job_service.proto", "-d", id, c.serverAddress(), "millrace.v1.JobService/ReadResult")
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
	out, err := exec.Command("go", "tool", "-modfile=../../../scripts/tools/go.mod", "-n", "grpcurl").Output()
	return strings.TrimSpace(string(out)), err
})

// runGrpcurl calls a method with grpcurl, which finds it by gRPC reflection.
func (c *cluster) runGrpcurl(args ...string) runResult {
	c.Helper()
	path, err := grpcurl()
	if err != nil {
		c.Skipf("SKIPPED: no grpcurl: %v", err)
	}
	cmd := c.command()
	cmd.Path, cmd.Args = path, append([]string{"grpcurl"}, args...)
	return c.runCommand(cmd)
}

func TestClient_GrpcurlRunsJobByReflection(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"a.txt": "one two\nthree\n"})
	c := w.newCluster(1)
	services := "grpc.health.v1.Health\ngrpc.reflection.v1.ServerReflection\ngrpc.reflection.v1alpha.ServerReflection\n" +
		"millrace.v1.FleetService\nmillrace.v1.IdentityService\nmillrace.v1.InspectService\nmillrace.v1.JobService\n"
	c.wantSuccess(c.runGrpcurl("-plaintext", c.serverAddress(), "list"), services)
	spec := fmt.Sprintf(`{"spec": {"source": {"files": [%q]}, "stages": [{"command": "wc -w"}]}, "key": "nightly"}`, w.path("*.txt"))
	var submitted struct{ Job struct{ ID string } }
	got := c.runGrpcurl("-plaintext", "-d", spec, c.serverAddress(), "millrace.v1.JobService/SubmitJob")
	if err := json.Unmarshal([]byte(got.stdout), &submitted); err != nil {
		t.Fatalf("%v: %+v", err, got)
	}
	id := fmt.Sprintf(`{"id": %q}`, submitted.Job.ID)
	if got := c.runGrpcurl("-plaintext", "-d", id, c.serverAddress(), "millrace.v1.JobService/WatchJob"); !strings.Contains(got.stdout, `"state": "JOB_STATE_DONE"`) {
		t.Errorf("%+v", got)
	}
	if got := c.runGrpcurl("-plaintext", "-d", id, c.serverAddress(), "millrace.v1.JobService/ReadResult"); !strings.Contains(got.stdout, `"data": "Mwo="`) {
		t.Errorf("%+v", got)
	}
	if got := c.runGrpcurl("-plaintext", c.serverAddress(), "millrace.v1.FleetService/ListWorkers"); !strings.Contains(got.stdout, `"state": "WORKER_STATE_READY"`) {
		t.Errorf("%+v", got)
	}
	if got := c.runGrpcurl("-plaintext", "-d", `{"id": "none"}`, c.serverAddress(), "millrace.v1.JobService/GetJob"); got.status == 0 || !strings.Contains(got.stderr, "NotFound") {
		t.Errorf("%+v", got)
	}
}

// Clients that verify host names, such as grpcurl, accept the host names in Millrace's certificates.
func TestClient_GrpcurlAcceptsCertificateHostNames(t *testing.T) {
	c := newTLSCluster(t)
	for _, more := range [][]string{nil, {"-authority", "coordinator"}} {
		args := append([]string{"-cacert", "pki/ca.crt", "-cert", "pki/client.crt", "-key", "pki/client.key"}, more...)
		got := c.runGrpcurl(append(args, c.serverAddress(), "millrace.v1.FleetService/ListWorkers")...)
		if got.status != 0 || !strings.Contains(got.stdout, `"name": "w1"`) {
			t.Errorf("%v: %+v", more, got)
		}
	}
}

func TestClient_GoExampleRunsJob(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"a.txt": "one two\nthree\n", "b.txt": "four\n"})
	c := w.newCluster(1)
	client := filepath.Join(t.TempDir(), "submit")
	build := exec.Command("go", "build", "-o", client, "../../../examples/submit")
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	cmd := w.command(c.serverAddress(), "a.txt", "b.txt")
	cmd.Path = client
	c.wantSuccess(w.runCommand(cmd), "3\n1\nwords: 2 batches\n")
}
