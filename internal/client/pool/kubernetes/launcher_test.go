package kubernetes

import (
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/client/pool"
)

// fakeAPI is a fake Kubernetes API server. It picks the response to a GET by the last part of the path, and records
// all other requests.
type fakeAPI struct {
	responses     map[string]string
	writeRequests string
}

func (f *fakeAPI) RoundTrip(r *http.Request) (*http.Response, error) {
	w := httptest.NewRecorder()
	switch answer, known := f.responses[path.Base(r.URL.Path)]; {
	case r.Method != http.MethodGet:
		body, _ := io.ReadAll(r.Body)
		f.writeRequests += r.Method + " " + r.URL.RequestURI() + string(body)
	case known:
		w.WriteString(answer)
	default:
		w.WriteHeader(http.StatusForbidden)
		w.WriteString(`{"message": "no such right"}`)
	}
	return w.Result(), nil
}

func newFakeLauncher() (*Launcher, *fakeAPI) {
	f := &fakeAPI{responses: map[string]string{
		"m-worker": `{"metadata": {"name": "m-worker", "uid": "u"},
			"template": {"spec": {"priorityClassName": "low", "containers": [{"name": "proxy"}, {"name": "worker"}]}}}`,
		"pods": `{}`,
	}}
	return &Launcher{&apiClient{&http.Client{Transport: f}, "https://api", "n", os.DevNull}, "m-worker", []string{"--data-root=/new"}}, f
}

func TestStart_BuildsJobFromPodTemplate(t *testing.T) {
	l, api := newFakeLauncher()
	if err := l.Start(t.Context(), pool.Worker{Name: "w", Args: []string{"--zone=$(HOME)"}, HostsToAvoid: []string{"n1"}}); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{
		"POST /apis/batch/v1/namespaces/n/jobs", `"backoffLimit":0`, `"uid":"u"`, `"priorityClassName":"low"`,
		`"template":{"metadata":{"labels":{"millrace/template":"m-worker"}}`,
		`{"name":"proxy"},{"args":["worker","--token","/run/millrace/token","--zone=$$(HOME)"]`,
		`"nodeAffinity":{"preferredDuringSchedulingIgnoredDuringExecution":[{"preference":{"matchFields":[{"key":"metadata.name","operator":"NotIn","values":["n1"]}]}`,
	} {
		if !strings.Contains(api.writeRequests, want) {
			t.Errorf("%s is missing from %s", want, api.writeRequests)
		}
	}
}

func TestList_ExplainsAndCancelsOutdatedJobs(t *testing.T) {
	l, api := newFakeLauncher()
	if _, err := l.List(t.Context()); err == nil || !strings.Contains(err.Error(), "no such right") {
		t.Errorf("a refusal gives %v", err)
	}
	api.responses["jobs"] = `{"items": [
		{"metadata": {"name": "new", "creationTimestamp": "2026-01-02T00:00:00Z", "annotations": {"millrace/checksum": "` + startJob(t, l, api) + `"}}},
		{"metadata": {"name": "old", "creationTimestamp": "2026-01-01T00:00:00Z", "annotations": {"millrace/checksum": "1"}}}]}`
	api.responses["events"] = `{"items": [{"message": "Error creating: pods \"old-x\" is forbidden: exceeded quota"}]}`
	got, err := l.List(t.Context())
	if err != nil || len(got) != 2 || got[1] != (pool.Allocation{ID: "new", WorkerName: "new", Reason: "exceeded quota"}) {
		t.Errorf("got %+v, %v", got, err)
	}
	if want := "DELETE /apis/batch/v1/namespaces/n/jobs/old?propagationPolicy=Background"; api.writeRequests != want {
		t.Errorf("got %q, want %q", api.writeRequests, want)
	}
}

// startJob starts a worker, and returns the checksum on its Job.
func startJob(t *testing.T, l *Launcher, api *fakeAPI) string {
	t.Helper()
	if err := l.Start(t.Context(), pool.Worker{Name: "w", Args: []string{"--name=w"}, HostsToAvoid: []string{"n1"}}); err != nil {
		t.Fatal(err)
	}
	var created job
	if err := json.Unmarshal([]byte(api.writeRequests[strings.Index(api.writeRequests, "{"):]), &created); err != nil {
		t.Fatal(err)
	}
	api.writeRequests = ""
	return created.Metadata.Annotations[checksumAnnotation]
}

func TestList_ReportsRunningWorkerAsOutdated(t *testing.T) {
	for _, c := range []struct {
		name           string
		old, new, args string // the change to the template, and the next process's arguments
		isOutdated     bool
	}{
		{"another pod", `"low"`, `"high"`, "--data-root=/new", true},
		{"other arguments", "", "", "--data-root=/other", true},
		{"a label on the template itself", `"uid": "u"`, `"uid": "u", "labels": {"chart": "2"}`, "--data-root=/new", false},
	} {
		l, api := newFakeLauncher()
		api.responses["jobs"] = `{"items": [{"metadata": {"name": "w", "annotations": {"millrace/checksum": "` + startJob(t, l, api) + `"}}}]}`
		api.responses["pods"] = `{"items": [{"metadata": {"labels": {"job-name": "w"}}, "status": {"phase": "Running"}}]}`
		api.responses["m-worker"] = strings.Replace(api.responses["m-worker"], c.old, c.new, 1)
		l.workerArgs = []string{c.args}

		got, err := l.List(t.Context())
		want := pool.Allocation{ID: "w", WorkerName: "w", State: pool.Running, IsOutdated: c.isOutdated}
		if err != nil || len(got) != 1 || got[0] != want || api.writeRequests != "" {
			t.Errorf("%s: got %+v, %v and the requests %q", c.name, got, err, api.writeRequests)
		}
	}
}

func TestCancel_SkipsRunningWorker(t *testing.T) {
	l, api := newFakeLauncher()
	api.responses["pods"] = `{"items": [{"status": {"phase": "Running"}}]}`
	if err := l.Cancel(t.Context(), pool.Allocation{ID: "w"}); err != nil || api.writeRequests != "" {
		t.Errorf("got %q, %v", api.writeRequests, err)
	}
}

func TestToAllocation_MapsPodStatus(t *testing.T) {
	state := func(phase, state string) string {
		return `{"phase": "` + phase + `", "containerStatuses": [{"state": {` + state + `}}]}`
	}
	for _, c := range []struct {
		status string
		state  pool.AllocationState
		reason string
	}{
		{`{"phase": "Pending", "conditions": [{"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "no cpu. preemption"}]}`,
			pool.Pending, "Unschedulable: no cpu"},
		{state("Pending", `"waiting": {"reason": "ImagePullBackOff"}`), pool.Pending, "ImagePullBackOff"},
		{state("Running", ""), pool.Running, ""},
		{state("Succeeded", `"terminated": {"reason": "Completed"}`), pool.Ended, ""},
		{state("Failed", `"terminated": {"exitCode": 2, "message": "first\nlast\n"}`), pool.Ended, "last"},
		{state("Failed", `"terminated": {"exitCode": 2, "message": "{\"level\": \"ERROR\", \"msg\": \"no root\"}"}`), pool.Ended, "no root"},
		{state("Failed", `"terminated": {"exitCode": 2}`), pool.Ended, "exit status 2"},
		{state("Failed", `"terminated": {"exitCode": 137, "reason": "OOMKilled"}`), pool.Ended, "OOMKilled: raise the pool's resources.limits.memory"},
		{`{"phase": "Failed", "reason": "Evicted", "message": "no disk"}`, pool.Ended, "Evicted: no disk"},
	} {
		var p pod
		if err := json.Unmarshal([]byte(c.status), &p.Status); err != nil {
			t.Fatal(err)
		}
		if got := (job{}).toAllocation(&p); got.State != c.state || got.Reason != c.reason {
			t.Errorf("%s gives %+v", c.status, got)
		}
	}
}

func TestList_RunningPodWithoutWorkerHasEnded(t *testing.T) {
	l, api := newFakeLauncher()
	api.responses["jobs"] = `{"items": [{"metadata": {"name": "lost"}}, {"metadata": {"name": "proxy"}}, {"metadata": {"name": "drains"}}]}`
	api.responses["pods"] = `{"items": [
		{"metadata": {"labels": {"job-name": "lost"}, "deletionTimestamp": "2000-01-01T00:00:00Z"}, "status": {"phase": "Running"}},
		{"metadata": {"labels": {"job-name": "drains"}, "deletionTimestamp": "2999-01-01T00:00:00Z"}, "status": {"phase": "Running"}},
		{"metadata": {"labels": {"job-name": "proxy"}}, "status": {"phase": "Running", "containerStatuses": [
			{"name": "proxy"}, {"name": "worker", "state": {"terminated": {"finishedAt": "2000-01-01T00:00:00Z"}}}]}}]}`
	got, err := l.List(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for i, want := range []pool.AllocationState{pool.Ended, pool.Ended, pool.Running} {
		if got[i].State != want {
			t.Errorf("got %+v, want the state %d", got[i], want)
		}
	}
	if want := "DELETE /apis/batch/v1/namespaces/n/jobs/proxy?propagationPolicy=Background"; api.writeRequests != want {
		t.Errorf("got %q, want %q", api.writeRequests, want)
	}
}
