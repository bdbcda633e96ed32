//go:build unix

package e2e

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/tests/must"
)

// deployedModule is svc/model.py in the folder in which the workers start.
const deployedModule = `import asyncio, os, time
from .words import SUFFIX

def act(text):
    print("started", text)
    if text == "bad":
        raise ValueError("no good")
    if text == "crash":
        os._exit(7)
    while text.startswith("/") and not os.path.exists(text):
        time.sleep(0.005)
    return text

class Embed:
    def __call__(self, texts: "list[str]"):
        return [[float(len(act(text))), 0.5] for text in texts]

def shout(text: str) -> str:
    return act(text).upper() + SUFFIX

async def size(data: bytes):
    await asyncio.sleep(0)
    return len(data)

def describe(row):
    return {"keys": "+".join(row)}

def evaluate(expression: str):
    return eval(expression)
`

// newDeployedCluster starts a coordinator, and writes the code and the data for its workers.
func newDeployedCluster(t *testing.T) *cluster {
	w := newQuickEnv(t)
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip("SKIPPED: there is no python3")
	}
	w.write("code/svc/model.py", deployedModule)
	w.write("code/svc/words.py", "SUFFIX = '!'\n")
	w.write("data/in.txt", "a\nbb\n")
	return w.newCluster(0)
}

// inCodeFolder returns the path of a script that runs a program in the folder with the functions' code.
func (c *cluster) inCodeFolder(program string) string {
	c.writeScript("in-code", fmt.Sprintf("#!/bin/sh\ncd '%s' && exec '%s' \"$@\"", c.path("code"), program))
	return c.path("in-code")
}

// startDeployedWorker starts a worker that may run no program, and waits until it is ready.
func (c *cluster) startDeployedWorker(program string, flags ...string) *process {
	c.Helper()
	flags = append(flags, "--data-root", c.path("data"), "--cache-dir", c.path("cache"))
	p := c.startRestrictedWorker(c.inCodeFolder(program), "w1", flags...)
	c.awaitWorkerReady("w1")
	return p
}

// callDeployed returns the values or errors of a call, separated by semicolons.
func callDeployed[I any](c *cluster, function string, items ...I) string {
	c.Helper()
	var outcomes []string
	for _, result := range callCoordinator(c, func(ctx context.Context, client *api.Client) ([]api.CallResult[any], error) {
		return api.Call[I, any](ctx, client, function, items)
	}) {
		if result.Err != nil {
			outcomes = append(outcomes, result.Err.Error())
		} else {
			outcomes = append(outcomes, fmt.Sprint(result.Value))
		}
	}
	return strings.Join(outcomes, "; ")
}

func (c *cluster) wantOutcomes(got, want string) {
	c.Helper()
	if got != want {
		c.Errorf("got  %s\nwant %s\n%s", got, want, c.logs())
	}
}

func (c *cluster) wantLoads(p *process, want int) {
	c.Helper()
	if got := strings.Count(p.log.String(), `msg="function loaded"`); got != want {
		c.Errorf("%d loads, want %d:\n%s", got, want, p.log)
	}
}

func TestDeployedPython_GivesSameValuesToCallJobAndStream(t *testing.T) {
	c := newDeployedCluster(t)
	p := c.startDeployedWorker(c.binary, "--function", "embed=svc.model:Embed?python-batches&call-size=2&processes=2",
		"--function", "shout=svc.model:shout", "--function", "size=svc.model:size")

	for _, f := range []struct{ name, values, records string }{
		{"embed", "[1.0 0.5]; [2.0 0.5]", "{\"value\":[1.0,0.5]}\n{\"value\":[2.0,0.5]}\n"},
		{"shout", "A!; BB!", "{\"line\":\"A!\"}\n{\"line\":\"BB!\"}\n"},
		{"size", "1; 2", "{\"value\":1}\n{\"value\":2}\n"},
	} {
		c.wantOutcomes(callDeployed(c, f.name, "a", "bb"), f.values)
		c.wantSuccess(c.submitAndWait("-q", "--function", f.name, "--output-format", "json", "data/in.txt"), f.records)

		stream := c.command("submit", "-q", "--function", f.name, "--follow", "-")
		stream.Stdin = strings.NewReader("a\nbb\n")
		c.wantSuccess(c.runCommand(stream), f.records)
	}

	c.write("job.yaml", "source: {files: [data/in.txt]}\nstages: [{function: shout}]\n")
	c.wantSuccess(c.submitAndWait("-q", "job.yaml"), "line\nA!\nBB!\n")
	c.wantLoads(p, 4)

	p.Signal(syscall.SIGTERM)
	c.awaitExit(p, 0)
}

// A stream can't infer the columns that a function passes to a query.
func TestDeployedPython_TakesDeclaredColumns(t *testing.T) {
	needSQL(t)
	c := newDeployedCluster(t)
	c.startDeployedWorker(functionsBinary, "--function", "size=svc.model:size")

	stream := c.command("submit", "-q", "--follow", "--function", "size", "--columns", "value DOUBLE", "--sql", "SELECT value * 2 AS n FROM input", "-")
	stream.Stdin = strings.NewReader("a\nbb\n")
	c.wantSuccess(c.runCommand(stream), "n\n2.0\n4.0\n")
	c.wantFailure(c.submitAndWait("-q", "--function", "same", "--columns", "n BIGINT", "data/in.txt"), "leave out --columns")
}

func TestDeployedPython_ReceivesFilesAndRowsByItsHint(t *testing.T) {
	needSQL(t)
	c := newDeployedCluster(t)
	c.write("data/rows.csv", "id,text\n1,abc\n2,de\n")
	c.write("data/1.bin", "\xff\n\x00")
	c.startDeployedWorker(c.binary, "--function", "embed=svc.model:Embed?python-batches",
		"--function", "size=svc.model:size", "--function", "describe=svc.model:describe")

	c.wantSuccess(c.submitAndWait("-q", "--function", "size", "--format", "files", "data/1.bin"), "value\n3\n")
	c.wantSuccess(c.submitAndWait("-q", "--function", "embed", "--sql", "SELECT sum(value[1]) AS n FROM input",
		"--format", "files", "data/in.txt", "data/rows.csv"), "n\n24.0\n")
	c.wantSuccess(c.submitAndWait("-q", "--function", "describe", "data/rows.csv"), "keys\nid+text\nid+text\n")
	c.wantSuccess(c.submitAndWait("-q", "--sql", "SELECT text FROM input", "--function", "embed",
		"--sql", "SELECT value[1] AS n FROM input", "data/rows.csv"), "n\n3.0\n2.0\n")
	c.wantFailure(c.submitAndWait("--function", "embed", "data/rows.csv"), "it takes str, but the records have the columns id, text")
	c.wantFailure(c.submitAndWait("--function", "embed", "--cpus", "2", "data/in.txt"), "a job can't set its cores or memory")

	// The client can't know that the function returns records, so it must leave the choice of the format to the job.
	c.wantSuccess(c.submitAndWait("-q", "--function", "size", "data/in.txt", "-o", "sizes.parquet"), "")
	c.wantSuccess(c.run("run", "-q", "--sql", "SELECT sum(value) AS n FROM input", "sizes.parquet"), "n\n3\n")
}

func TestDeployedPython_StaysLoadedUntilItCrashes(t *testing.T) {
	c := newDeployedCluster(t)
	p := c.startDeployedWorker(c.binary, "--function", "shout=svc.model:shout", "--allow-command", "cat")

	// Another job, and bad items.
	c.wantSuccess(c.submitAndWait("-q", "--command", "cat", "data/in.txt"), "a\nbb\n")
	c.wantOutcomes(callDeployed(c, "shout", "a", "bad"), "A!; the function shout failed: ValueError: no good")
	c.write("data/bad.txt", "a\nbad\n")
	c.wantFailure(c.submitAndWait("--function", "shout", "--retries", "0", "--batch", "2", "-o", "data/failed/", "data/bad.txt"), "in act", "no good")
	c.wantSuccess(c.submitAndWait("--function", "shout", "--retries", "1", "--max-bad", "1", "data/bad.txt"), "line\nA!\n", "bad record")

	// A cancelled job. An item that is a path waits until that file exists.
	gate := c.path("data/job-gate")
	c.write("data/gate.txt", gate+"\n")
	id := c.submitAsync("--function", "shout", "data/gate.txt")
	c.waitForLog(p, "started "+gate)
	c.run("cancel", id)
	c.awaitJobEnd(id, "cancelled")

	// A call that misses its deadline behind the job's request, and one that is cancelled while it runs.
	client, err := api.Dial(c.serverAddress())
	must.OK(t, err)
	defer client.Close()
	brief, stop := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer stop()
	if _, err := api.Call[string, string](brief, client, "shout", []string{"late"}); err == nil {
		t.Error("a call has overtaken the job's request")
	}
	c.write("data/job-gate", "")

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	ended := make(chan error)
	go func() {
		_, err := api.Call[string, string](ctx, client, "shout", []string{c.path("data/call-gate")})
		ended <- err
	}()
	c.waitForLog(p, "started "+c.path("data/call-gate"))
	cancel()
	if err := <-ended; !errors.Is(err, context.Canceled) {
		t.Errorf("the cancelled call: %v", err)
	}
	c.write("data/call-gate", "")

	c.wantOutcomes(callDeployed(c, "shout", "a"), "A!")
	c.wantLoads(p, 1)

	got := callDeployed(c, "shout", "a", "crash", "b")
	if !strings.HasPrefix(got, "A!; ") || !strings.Contains(got, "its process exited with status 7") || !strings.HasSuffix(got, "; B!") {
		t.Errorf("with an item that crashes: %s", got)
	}
}

func TestDeployedPython_WorkerRefusesToStart(t *testing.T) {
	c := newDeployedCluster(t)
	c.write("code/broken.py", "x = 1\nraise KeyError('model')\n")
	c.write("code/config.yaml", "worker:\n  function: {f: 'broken:f'}\n")
	c.binary = c.inCodeFolder(functionsBinary)
	for message, flags := range map[string][]string{
		"broken.py\", line 2, in <module>\n":     {"--config", "config.yaml", "--sandbox", "off"},
		"the option procs=2: it is unknown":      {"--function", "f=svc.model:shout?procs=2"},
		"f is given twice":                       {"--function", "f=svc.model:shout", "--function", "f=svc.model:size"},
		"has a Go function with that name":       {"--function", "same=svc.model:shout"},
		"there is no interpreter python2.1":      {"--function", "f=svc.model:shout?python=python2.1"},
		"need more GPUs than the worker's 1":     {"--function", "f=svc.model:shout?gpus=1&processes=2", "--gpu-devices", "0"},
		"jobs could change the function's code":  {"--function", "f=svc.model:shout", "--data-root", "."},
		"writable --data-root contains " + c.dir: {"--function", "f=svc.model:shout", "--data-root", "svc"},
	} {
		c.wantExit(c.run(append([]string{"worker", "--join", c.gossipAddress()}, flags...)...), 2, "", message)
	}
}

func TestDeployedPython_WorkerStopsWhileLoading(t *testing.T) {
	c := newDeployedCluster(t)
	c.write("code/slow.py", "import time\nprint('loading')\ntime.sleep(1000)\n")
	p := c.spawn(c.inCodeFolder(c.binary), "worker", "--join", c.gossipAddress(), "--function", "f=slow:f")
	c.waitForLog(p, "text=loading")
	must.OK(t, p.cmd.Process.Signal(syscall.SIGTERM))
	c.awaitExit(p, 0)
}

func TestDeployedPython_KeepsItsGPUsFromJobs(t *testing.T) {
	c := newDeployedCluster(t)
	c.startDeployedWorker(c.binary, "--function", "eval=svc.model:evaluate?gpus=1", "--gpu-devices", "4,5", "--allow-command", "printenv")
	c.wantOutcomes(callDeployed(c, "eval", "os.environ['CUDA_VISIBLE_DEVICES']"), "4")
	c.wantSuccess(c.submitAndWait("-q", "--command", "printenv CUDA_VISIBLE_DEVICES", "--gpus", "1", "--batch", "1/1", "data/in.txt"), "5\n")
	if gpus := c.worker("w1").GetGpus(); gpus != 1 {
		t.Errorf("the worker announces %d GPUs", gpus)
	}
}
