package web

import (
	"context"
	"io"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/runner/output"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/client/web/page"
	"github.com/millrace/millrace/internal/contract/redact"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// RunSource is the DataSource for a job in this process. The job's coordinator stops when the job ends, so RunSource
// keeps the coordinator's last response. Call Attach before a Site uses the RunSource.
type RunSource struct {
	// Preview collects the start of the job's result. The caller must pass it to the code that writes the result.
	Preview output.Preview
	// Secrets are hidden in the result and the program output. The coordinator masks everything else.
	Secrets redact.Secrets

	mu            sync.Mutex // held during a call, so that the coordinator can't stop meanwhile
	jobID         string
	client        *api.Client // nil after the job has ended
	finalResponse *pb.InspectResponse
	finalErr      error
	deadLetters   deadLetterPreview

	outputMu      sync.Mutex // separate from mu, so that program output never waits for a call
	programOutput outputTail
}

// Attach makes the RunSource show a job. Call detach before the job's coordinator stops. Further calls of detach do
// nothing.
func (r *RunSource) Attach(client *api.Client, id string) (detach func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.client = client.AllowStale()
	r.jobID = id
	r.deadLetters = deadLetterPreview{}

	return sync.OnceFunc(func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		ctx, cancel := context.WithTimeout(context.Background(), coordinatorTimeout)
		defer cancel()
		request := &pb.InspectRequest{Jobs: []string{id}, WorkerLists: []*pb.WorkerFilter{{}}}
		r.finalResponse, r.finalErr = inspectAndValidate(ctx, r.inspectCoordinator, request)
		if r.finalErr == nil {
			r.deadLetters.refresh(ctx, r.client, r.finalResponse.Jobs[0].GetJob())
		}
		r.client = nil
	})
}

// JobID returns the ID of the latest job, or "" before Attach.
func (r *RunSource) JobID() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.jobID
}

// AddProgramOutput records the output of one of the job's programs.
func (r *RunSource) AddProgramOutput(entry *pb.LogEntry) {
	r.outputMu.Lock()
	defer r.outputMu.Unlock()
	r.programOutput.add(redact.Message(r.Secrets, entry))
}

func (r *RunSource) outputEntries() []*pb.LogEntry {
	r.outputMu.Lock()
	defer r.outputMu.Unlock()
	if r.programOutput.isTruncated {
		notice := newSystemLogEntry("earlier output is not kept; --events FILE saves all of it")
		return append([]*pb.LogEntry{notice}, r.programOutput.entries...)
	}
	return slices.Clone(r.programOutput.entries)
}

// inspectCoordinator calls the coordinator. It edits the response so that the page hides the buttons that work only on
// a cluster.
func (r *RunSource) inspectCoordinator(ctx context.Context, request *pb.InspectRequest) (*pb.InspectResponse, error) {
	got, err := r.client.Inspect(ctx, request)
	if err != nil {
		return nil, err
	}

	got = proto.CloneOf(redactLocalSecrets(got))
	got.Overview.MayOperate = false
	for _, detail := range got.Jobs {
		detail.Changeable = !api.Ended(detail.GetJob().GetState())
	}
	return got, nil
}

func (r *RunSource) inspect(ctx context.Context, request *pb.InspectRequest) (*pb.InspectResponse, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.client != nil {
		return r.inspectCoordinator(ctx, request)
	}
	if r.finalErr != nil {
		return nil, r.finalErr
	}

	// The coordinator has stopped, so serve each part of the request from its final response.
	got := &pb.InspectResponse{
		Overview:    r.finalResponse.Overview,
		WorkerLists: slices.Repeat(r.finalResponse.WorkerLists, len(request.WorkerLists)),
	}
	for _, id := range request.Jobs {
		detail := &pb.JobDetail{}
		if id == r.jobID {
			detail = r.finalResponse.Jobs[0]
		}
		got.Jobs = append(got.Jobs, detail)
	}
	for _, name := range request.Workers {
		detail := &pb.WorkerDetail{}
		for _, w := range r.finalResponse.WorkerLists[0].Workers {
			if w.GetName() == name {
				detail.Worker = w
			}
		}
		got.Workers = append(got.Workers, detail)
	}
	for _, filter := range request.JobLists {
		list := &pb.ListJobsResponse{}
		if job := r.finalResponse.Jobs[0].GetJob(); view.MatchesFilter(filter, job) {
			list.Jobs = []*pb.Job{job}
			list.Matching = 1
		}
		got.JobLists = append(got.JobLists, list)
	}
	return got, nil
}

func (r *RunSource) loadJobPage(ctx context.Context, detail *pb.JobDetail, _ time.Duration) page.Job {
	r.mu.Lock()
	defer r.mu.Unlock()
	job := detail.GetJob()
	// For an earlier job in the same store, the RunSource has no result or output to add.
	if job.GetId() != r.jobID {
		return page.Job{Detail: detail}
	}

	if r.client != nil {
		r.deadLetters.refresh(ctx, r.client, job)
	}

	v := page.Job{Detail: detail, Result: resultDestinationNote(detail), Output: r.outputEntries(), DeadLetters: r.deadLetters.records}
	complete := r.client == nil && api.Finished(job.GetState())
	if result := previewToResult(&r.Preview, r.Secrets); v.Result == nil && (complete || len(result.Rows) > 0) {
		v.Result = result
		if !complete {
			result.Note = "The result is not complete."
		}
	}
	return v
}

func (r *RunSource) writeLogs(_ context.Context, to io.Writer, _ string) error {
	return writeLogEntries(to, r.outputEntries())
}

func (r *RunSource) performAction(ctx context.Context, a buttonAction, name string) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case !a.worksInLocalRun:
		return rpc.Errorf(api.Conflict, "%s works only on a cluster", a.verb)
	case r.client == nil:
		return rpc.Errorf(api.Conflict, "the job has ended")
	}
	_, err := a.call(ctx, r.client, name)
	return err
}
