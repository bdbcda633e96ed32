package coordinator

import (
	"slices"
	"strings"
	"testing"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
)

// wantViolations fails the test unless a plain gRPC client and the Go client both find exactly the given invalid fields in
// err. The fields are separated by spaces.
func (w *testCoordinator) wantViolations(what string, err error, want string) {
	w.Helper()
	var onWire, decoded []string
	for _, detail := range status.Convert(err).Details() {
		if bad, ok := detail.(*errdetails.BadRequest); ok {
			for _, v := range bad.GetFieldViolations() {
				onWire = append(onWire, v.GetField())
			}
		}
	}

	e := w.wantError(what, err, api.Invalid)
	for _, v := range e.Violations {
		decoded = append(decoded, v.Field)
		if v.Description == "" || !strings.Contains(e.Message, v.Description) {
			w.Errorf("%s: %s has the description %q, want a part of %q", what, v.Field, v.Description, e.Message)
		}
	}
	if strings.Join(onWire, " ") != want || !slices.Equal(decoded, onWire) || !e.Answered {
		w.Errorf("%s: got the fields %q, and %q in Go, want %q and an ErrorInfo: %v", what, onWire, decoded, want, err)
	}
}

func TestInvalidRequest_SubmitJobNamesFields(t *testing.T) {
	const spec = `spec {stages {sql: "SELECT 1"}} `
	const file = `uploads {path: "/a" name: "a" modified_unix_nanos: 1} `
	long := `"` + strings.Repeat("x", 5_000) + `"`
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		submit := func(text string) error {
			r := &pb.SubmitJobRequest{}
			must.OK(w, prototext.Unmarshal([]byte(text), r))
			_, err := pb.NewJobServiceClient(w.conn).SubmitJob(w.ctx, r)
			return err
		}
		must.OK(w, submit(spec+`key: "used"`))
		must.OK(w, submit(spec+`request_id: "sent"`))

		for request, want := range map[string]string{
			``: "spec",
			`spec {stages {sql: "SELECT 1"} priority: 1000000}`:            "spec.priority",
			`spec {stages {sql: "SELECT 1"} stages {sql: " "} weight: -1}`: "spec.weight spec.stages[1].sql",
			`spec {stages {sql: "SET s3_session_token = 'x'"}}`:            "spec.stages[0].sql",
			`spec {source {stdin: true} stages {command: "cat"}}`:          "spec.source.stdin",
			`spec {stages {sql: "SELECT 2"}} key: "used"`:                  "key",
			`spec {stages {sql: "SELECT 2"}} request_id: "sent"`:           "request_id",

			spec + `key: ` + long:            "key",
			spec + `request_id: ` + long:     "request_id",
			spec + `user: ` + long:           "user",
			spec + `keep_for {seconds: -1}`:  "keep_for",
			spec + `finish_by {seconds: -1}`: "finish_by",
			spec + `client_options {}`:       "client_options",

			spec + file + `uploads {path: "/b" name: "b" sha256: "abc"}`:                     "uploads[1].sha256",
			spec + file + `uploads {path: "b" name: "b" modified_unix_nanos: 1}`:             "uploads[1].path",
			spec + file + `uploads {path: "/b" name: ` + long + ` modified_unix_nanos: 1}`:   "uploads[1].name",
			spec + file + `uploads {path: "/b" name: "b" modified_unix_nanos: 1 same_as: 2}`: "uploads[1].same_as",
		} {
			w.wantViolations(request[:min(len(request), 150)], submit(request), want)
		}
	})
}

// A retry's changes are validated as part of the whole job, but the error must name the field that the caller has set.
func TestInvalidRequest_RetryJobNamesFields(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		job := must.Get(w.client.Submit(w.ctx, newSpec(), ""))
		must.Get(w.client.Cancel(w.ctx, job.GetId(), ""))

		for request, want := range map[string]string{
			`changes {priority: 1000000}`:                      "changes.priority",
			`changes {priority: 1000000} fields: "priority"`:   "changes.priority",
			`changes {priority: 1000000} like {}`:              "changes.priority",
			`changes {time_zone: "CET"}`:                       "changes.time_zone",
			`changes {stages {}}`:                              "changes.stages",
			`changes {retries: 4000000000} steps: "1"`:         "changes.stages[0].limits.retries",
			`changes {retries: 1} steps: "7"`:                  "steps",
			`fields: "priority" fields: "time_zone"`:           "fields[1]",
			`like {priority: 1000000}`:                         "like.priority",
			`env {key: "A=" value: "1"}`:                       "env",
			`modules {key: "f.py:f" value: ""}`:                "modules",
			`programs {path: "/a" name: "../a" program: true}`: "programs[0].name",
			`request_id: "` + strings.Repeat("x", 201) + `"`:   "request_id",
		} {
			r := &pb.RetryJobRequest{}
			must.OK(w, prototext.Unmarshal([]byte(request), r))
			r.Id = job.GetId()
			_, err := pb.NewJobServiceClient(w.conn).RetryJob(w.ctx, r)
			w.wantViolations(request, err, want)
		}
	})
}

func TestInvalidRequest_OtherCallsNameFields(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		_, err := w.client.Page(w.ctx, &pb.ListJobsRequest{PageToken: "?"})
		w.wantViolations("ListJobs", err, "page_token")
		_, err = pb.NewFleetServiceClient(w.conn).CordonWorkers(w.ctx, &pb.CordonWorkersRequest{})
		w.wantViolations("CordonWorkers", err, "workers")
	})
}
