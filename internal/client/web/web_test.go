package web

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/web/page"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// echoSource is a DataSource that returns a job for every ID, except "gone". It knows no worker.
type echoSource struct{ calls, actions int }

func (e *echoSource) inspect(_ context.Context, r *pb.InspectRequest) (*pb.InspectResponse, error) {
	if e.calls++; len(r.Jobs) > protocol.MaxInspectListEntries {
		return nil, rpc.Errorf(api.Invalid, "too many questions")
	}
	got := &pb.InspectResponse{Overview: &pb.Overview{}}
	for _, id := range r.Jobs {
		detail := &pb.JobDetail{Changeable: true}
		if id != "gone" {
			detail.Job = &pb.Job{Id: id, Title: "private work", State: pb.JobState_JOB_STATE_RUNNING}
		}
		got.Jobs = append(got.Jobs, detail)
	}
	for range r.Workers {
		got.Workers = append(got.Workers, &pb.WorkerDetail{})
	}
	return got, nil
}

func (*echoSource) loadJobPage(_ context.Context, detail *pb.JobDetail, _ time.Duration) page.Job {
	return page.Job{Detail: detail}
}
func (*echoSource) writeLogs(context.Context, io.Writer, string) error { return nil }
func (e *echoSource) performAction(context.Context, buttonAction, string) error {
	e.actions++
	return nil
}

// request sends the request that a line describes, such as "POST localhost/VIEW/bad key=ACTION". It replaces VIEW
// and ACTION with the site's keys.
func (s *Site) request(line, header string) *httptest.ResponseRecorder {
	parts := strings.Split(strings.NewReplacer("VIEW", s.viewKey, "ACTION", s.actionKey).Replace(line)+" ", " ")
	r, w := httptest.NewRequest(parts[0], "http://"+parts[1], strings.NewReader(parts[2])), httptest.NewRecorder()
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	if name, value, ok := strings.Cut(header, ": "); ok {
		r.Header.Set(name, value)
	}
	s.ServeHTTP(w, r)
	return w
}

func TestSite_ChecksKeysHostAndOrigin(t *testing.T) {
	const pause = "POST localhost/VIEW/jobs/a/pause"
	for _, c := range []struct {
		line, header string
		status       int
	}{
		{"GET localhost/VIEW/jobs/a", "", 200},
		{"GET [::1]:7480/VIEW/jobs/a", "", 200},
		{"GET localhost/VIEW/jobs/gone", "", 404},
		{"GET localhost/VIEW/cluster", "", 502}, // the source's response is incomplete
		{"GET localhost/", "", 401},
		{"GET localhost/jobs/a", "", 401},
		{"GET localhost/VIEWx/jobs/a", "", 401},
		{"POST localhost/ key=VIEW", "", 401},
		{"GET attacker.example/VIEW/jobs/a", "", 421},
		{"GET 127.0.0.1.attacker.example/ACTION", "", 421},
		{"POST attacker.example/VIEW/jobs/a/pause key=ACTION", "Sec-Fetch-Site: same-origin", 421},
		{"GET localhost/VIEW/jobs/a/pause?key=ACTION", "", 405},
		{pause, "", 403},
		{pause + " key=VIEW", "", 403},
		{pause + " key=ACTION", "Origin: http://localhost:8000", 403},
		{pause + " key=ACTION", "Origin: null", 403},
		{pause + " key=ACTION", "Sec-Fetch-Site: same-site", 403},
		{pause + " key=ACTION", "Sec-Fetch-Site: same-origin", 303},
		{pause + " key=http://localhost/ACTION", "", 303},
	} {
		source := &echoSource{}
		s := New(source)
		got := s.request(c.line, c.header)
		if got.Code != c.status || (source.actions == 1) != (c.status == http.StatusSeeOther) {
			t.Errorf("%v: status %d, %d actions", c, got.Code, source.actions)
		}
		answer := fmt.Sprint(got.Header(), got.Body)
		if strings.Contains(answer, s.actionKey) || c.status == http.StatusUnauthorized && strings.Contains(answer, s.viewKey) {
			t.Errorf("%v: the answer has a key", c)
		}
		if shown := strings.Contains(answer, "private work"); shown != (c.status == http.StatusOK) {
			t.Errorf("%v: the job is shown: %v", c, shown)
		}
	}
}

func TestSite_ReportContainsNoKey(t *testing.T) {
	s := New(&echoSource{})
	got := s.request("GET localhost/VIEW/jobs/a/report", "").Body.String()
	if !strings.Contains(got, "private work") || strings.Contains(got, s.viewKey) || strings.Contains(got, s.actionKey) {
		t.Error(got)
	}
}

func TestSite_UnchangedPageReturnsNotModified(t *testing.T) {
	s := New(&echoSource{})
	has := "If-None-Match: " + s.request("GET localhost/VIEW/jobs/a", "").Header().Get("ETag")
	for id, want := range map[string]int{"a": http.StatusNotModified, "b": http.StatusOK} {
		if got := s.request("GET localhost/VIEW/jobs/"+id, has).Code; got != want {
			t.Errorf("job %s: status %d, want %d", id, got, want)
		}
	}
}

func TestInspectCache_TabsShareOneCallPerSecond(t *testing.T) { synctest.Test(t, testTabsShareCalls) }

func testTabsShareCalls(t *testing.T) {
	const tabs, seconds = 40, 10
	for jobs, perSecond := range map[int]int{1: 1, 16: 1, 40: 3} {
		source := &echoSource{}
		p := newInspectCache(source.inspect)
		for i := range tabs * (1 + seconds) {
			if i == tabs { // all tabs have opened
				source.calls = 0
			}
			id := fmt.Sprint(i % tabs % jobs)
			if got, err := p.fetch(t.Context(), &pb.InspectRequest{Jobs: []string{id}}); err != nil || got.Jobs[0].Job.Id != id {
				t.Fatalf("job %s: %v, %v", id, got, err)
			}
			time.Sleep(time.Second / tabs)
		}
		if source.calls < seconds || source.calls > seconds*perSecond {
			t.Errorf("%d jobs: %d calls in %d seconds", jobs, source.calls, seconds)
		}
	}
}

func TestInspectCache_SkipsCancelledRequest(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	source := &echoSource{}
	if _, err := newInspectCache(source.inspect).fetch(ctx, &pb.InspectRequest{}); err == nil || source.calls != 0 {
		t.Errorf("%d calls, %v", source.calls, err)
	}
}

func TestRunSource_KeepsOnlyOutputTail(t *testing.T) {
	run, text := &RunSource{}, &strings.Builder{}
	for i := range 1000 {
		run.AddProgramOutput(&pb.LogEntry{Text: fmt.Sprintf("%1000d\n", i)})
	}
	if err := run.writeLogs(t.Context(), text, ""); err != nil {
		t.Fatal(err)
	}
	if got := text.String(); len(got) > 200_000 || !strings.Contains(got, "not kept") || !strings.HasSuffix(got, " 999\n") {
		t.Errorf("%d bytes: %.100s", len(got), got)
	}
}

// The source has no client, because the coordinator would refuse the read.
func TestClusterSource_DoesNotReadStreamResults(t *testing.T) {
	job := &pb.Job{Id: "a", Follows: true, Kept: true, State: pb.JobState_JOB_STATE_DONE}
	got, _ := new(ClusterSource).readResultPreview(t.Context(), &pb.JobDetail{Job: job})
	if !strings.Contains(got.Note, "millrace result a") {
		t.Errorf("%+v", got)
	}
}
