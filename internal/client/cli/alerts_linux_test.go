package cli

import (
	"encoding/json"
	"flag"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

var prometheusPathFlag = flag.String("prometheus", "", "the Prometheus server for TestAlerts_FireInRealPrometheus")

// prometheusServer is a real Prometheus server that runs the deployed alert rules. The rules' waiting periods are
// shortened for the test.
type prometheusServer struct {
	*workspace
	address string
}

// startPrometheus starts a Prometheus server that scrapes the coordinator of `up`. It creates the server's keys as
// the monitoring guide describes.
func (w *workspace) startPrometheus(up *serverProcess) prometheusServer {
	rules, err := os.ReadFile(alertRulesPath)
	if err != nil {
		w.Fatal(err)
	}
	w.writeFile("rules.yaml", regexp.MustCompile(`for: \d+[mh]`).ReplaceAllString(string(rules), "for: 2s"))
	keys := up.clusterFolder().keysDir()
	w.mustStdout(w.run("", "admin", "certs", keys, "--name", "prometheus", "--role", "monitor"))
	w.writeFile("prometheus.yaml", fmt.Sprintf(`
global: {scrape_interval: 1s, evaluation_interval: 1s}
rule_files: [rules.yaml]
scrape_configs:
  - job_name: millrace-coordinator
    scheme: https
    tls_config: {ca_file: %[1]s/ca.crt, cert_file: %[1]s/prometheus.crt, key_file: %[1]s/prometheus.key, server_name: coordinator}
    static_configs: [{targets: [%q]}]
`, keys, up.startupInfo["metrics"]))
	free, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		w.Fatal(err)
	}
	free.Close()
	server := exec.CommandContext(w.Context(), *prometheusPathFlag, "--config.file=prometheus.yaml", "--log.level=warn",
		"--storage.tsdb.path="+w.TempDir(), "--web.listen-address="+free.Addr().String())
	server.Dir, server.Stderr = w.dir, os.Stderr
	if err := server.Start(); err != nil {
		w.Fatal(err)
	}
	w.Cleanup(func() { _ = server.Wait() }) // ignore the error: the test's context has killed the server
	return prometheusServer{w, free.Addr().String()}
}

// firingAlerts returns the firing alerts, sorted. Each entry is the alert's name, followed by its stream or pool.
func (p prometheusServer) firingAlerts() (alerts []string, err error) {
	answer, err := http.Get("http://" + p.address + "/api/v1/query?query=" + `ALERTS{alertstate="firing"}%20or%20millrace_is_leader`)
	if err != nil {
		return nil, err
	}
	defer answer.Body.Close()
	var body struct {
		Data struct {
			Result []struct{ Metric map[string]string }
		}
	}
	if err := json.NewDecoder(answer.Body).Decode(&body); err != nil || len(body.Data.Result) == 0 {
		return nil, fmt.Errorf("nothing was scraped yet: %v", err)
	}
	for _, r := range body.Data.Result {
		if name := r.Metric["alertname"]; name != "" {
			alerts = append(alerts, strings.TrimSpace(strings.TrimPrefix(name, "Millrace")+" "+r.Metric["id"]+r.Metric["pool"]))
		}
	}
	slices.Sort(alerts)
	return alerts, nil
}

// awaitFiringAlerts waits until exactly the given alerts fire. It ignores alerts that fire as a side effect of the
// test's failures.
func (p prometheusServer) awaitFiringAlerts(want ...string) {
	p.Helper()
	want = slices.Sorted(slices.Values(want))
	isSideEffect := func(alert string) bool { return alert == "BatchesFail" }
	poll, late := time.Tick(time.Second), time.After(processTimeout)
	for {
		got, err := p.firingAlerts()
		if err == nil && slices.Equal(slices.DeleteFunc(got, isSideEffect), want) {
			p.Logf("firing: %q", want)
			return
		}
		select {
		case <-poll:
		case <-late:
			p.Fatalf("%q fire, and not %q (%v)", got, want, err)
		}
	}
}

// Each kind of problem fires its own alert, which names the affected stream or pool. A healthy stream fires no
// alert.
func TestAlerts_FireInRealPrometheus(t *testing.T) {
	if *prometheusPathFlag == "" {
		t.Skip("SKIPPED: make alerts runs this test")
	}
	const first = `{"ts":"2026-01-01 10:00:00","n":1}` + "\n" + `{"ts":"2026-01-01 11:00:00","n":1}` + "\n"
	w := newWorkspace(t, map[string]string{"data/healthy.json": first, "data/late.json": first, "data/lossy.json": first,
		"data/strict.json": first, "data/slow.json": first, "refuse": "#!/bin/sh\n[ $1 != start ] || { echo no such queue >&2; exit 1; }\n"})
	if err := os.Chmod(filepath.Join(w.dir, "refuse"), 0o700); err != nil {
		t.Fatal(err)
	}
	disk := t.TempDir()
	if err := syscall.Mount("tmpfs", disk, "tmpfs", 0, "size=8g"); err != nil {
		t.Fatalf("the store's small disk needs root: %v", err)
	}
	t.Cleanup(func() { _ = syscall.Unmount(disk, syscall.MNT_DETACH) })
	up := w.startUpWithLocalLauncher(listenOnAnyPortFlag, "--data-root=data", "--min=1", "--slots=6", "--store="+disk+"/store", "--metrics=127.0.0.1:0")
	prometheus := w.startPrometheus(up)
	follow := func(name string, args ...string) string {
		return strings.TrimSpace(w.mustStdout(w.run("", append([]string{"submit", "--follow", "data/" + name + ".json", "-o", "data/" + name + "/"}, args...)...)))
	}
	add := func(name, line string) {
		file, err := os.OpenFile(filepath.Join(w.dir, "data", name+".json"), os.O_APPEND|os.O_WRONLY, 0)
		if err != nil {
			t.Fatal(err)
		}
		defer file.Close()
		fmt.Fprintln(file, line)
	}
	prometheus.awaitFiringAlerts()
	w.crashWorker(up, 11)
	prometheus.awaitFiringAlerts("WorkersCrash")

	const windows = "--sql=SELECT time_bucket(INTERVAL '1 minute', ts) AS minute, sum(n) FROM input GROUP BY ALL"
	healthy, late, lossy, strict := follow("healthy", windows), follow("late", windows, "--keep-late=false"), follow("lossy", windows), follow("strict", windows, "--max-bad=0")
	for _, id := range []string{healthy, late, lossy, strict} {
		for job := (&pb.Job{}); job.GetStats().GetCounters().GetRecordsIn() == 0; {
			w.decodeProtoJSON(w.mustStdout(w.run("", "get", "--json", id)), job)
		}
	}
	prometheus.awaitFiringAlerts("WorkersCrash")

	slow := follow("slow", "--shell", "--command=sleep 1000; cat")
	add("late", `{"ts":"2026-01-01 09:00:00","n":1}`)
	add("lossy", "broken")
	add("strict", "broken")
	refusing := w.startServer("up", "script", "./refuse", "--server="+up.startupInfo["server"], "--name=broken", "--min=1")
	resizeTmpfs(t, disk, "500m")
	lasting := []string{"WorkersCrash", "JobsFailed", "StreamHasLateRecords " + late, "StreamHasDeadLetters " + lossy}
	prometheus.awaitFiringAlerts(append(lasting, "StreamFailed "+strict, "StreamLags "+slow, "PoolCannotStartWorkers broken", "StoreFills")...)

	w.mustStdout(w.run("", "rm", strict))
	w.run("", "cancel", slow)
	refusing.Signal(syscall.SIGINT)
	refusing.waitForExit()
	resizeTmpfs(t, disk, "64g")
	prometheus.awaitFiringAlerts(lasting...)
}

func resizeTmpfs(t *testing.T, disk, size string) {
	if err := syscall.Mount("", disk, "", syscall.MS_REMOUNT, "size="+size); err != nil {
		t.Fatal(err)
	}
}

// crashWorker kills the process of a pool's only worker several times. Before each kill, it waits until the
// coordinator knows of the previous crash.
func (w *workspace) crashWorker(up *serverProcess, times uint32) {
	// Run a job first, to make sure that the worker has started.
	w.mustStdout(w.run("", "submit", "--wait", "--quiet", "--command=cat", "data/healthy.json"))
	files, _ := filepath.Glob(up.startupInfo["folder"] + "/*.pid")
	var supervisor int
	if text, err := os.ReadFile(files[0]); err != nil {
		w.Fatal(err)
	} else if _, err := fmt.Sscan(string(text), &supervisor); err != nil {
		w.Fatal(err)
	}
	for done := range times {
		children, err := longtest.ChildPIDs(supervisor)
		if err != nil || len(children) != 1 {
			w.Fatalf("the supervisor has the children %v: %v", children, err)
		}
		_ = syscall.Kill(children[0], syscall.SIGKILL)
		for list := (&pb.ListWorkersResponse{}); len(list.Workers) == 0 || list.Workers[0].Crashes <= done; {
			w.decodeProtoJSON(w.mustStdout(w.run("", "workers", "--json")), list)
		}
	}
}
