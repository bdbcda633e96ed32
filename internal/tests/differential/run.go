package differential

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"sync"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/embedded"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processors/function"
	queries "github.com/millrace/millrace/internal/engine/processors/sql"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const (
	maxSlots        = 4
	slotMemoryBytes = 192 << 20
	jobTimeout      = 2 * time.Minute
)

// embeddedClusterPool runs jobs. It has one embedded cluster for each number of slots. The clusters are reused across
// jobs, as real workers are, until Close.
type embeddedClusterPool struct {
	tempDir         string
	lock            sync.Mutex
	clustersBySlots [maxSlots + 1]*embedded.Cluster
}

// ensureCluster returns the client of the cluster with the given number of slots, which it starts on first use.
func (p *embeddedClusterPool) ensureCluster(slots int) (*api.Client, error) {
	p.lock.Lock()
	defer p.lock.Unlock()
	if p.clustersBySlots[slots] != nil {
		return p.clustersBySlots[slots].Client, nil
	}

	functions, err := function.NewRegistry(Functions()...)
	if err != nil {
		return nil, err
	}
	folder, err := os.MkdirTemp(p.tempDir, "spool-")
	if err != nil {
		return nil, err
	}

	p.clustersBySlots[slots], err = embedded.Start(embedded.Config{
		Slots: slots, MemoryBytes: int64(slots) * slotMemoryBytes, TempDir: folder, Functions: functions,
		Logger: slog.New(slog.DiscardHandler), PrewarmSQL: true,
	})
	if err != nil {
		return nil, err
	}
	return p.clustersBySlots[slots].Client, nil
}

// Close ends all clusters.
func (p *embeddedClusterPool) Close() error {
	var errs []error
	for _, c := range p.clustersBySlots {
		if c != nil {
			errs = append(errs, c.Close())
		}
	}
	return errors.Join(errs...)
}

// clientResult is the result that a job's client has received.
type clientResult struct {
	format  pb.Format
	columns []*workpb.Column
	data    []byte
}

// errJobFailed is the error for a job that failed.
var errJobFailed = errors.New("the job failed")

// runJob runs a job to its end, and reads its result meanwhile. It calls onStatus whenever the job's status changes.
func runJob(ctx context.Context, client *api.Client, file []byte, onStatus func(*pb.Job)) (*clientResult, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, jobTimeout, errors.New("the job hangs"))
	defer cancel()

	spec, err := jobspec.ParseJob(file, "job.json")
	if err != nil {
		return nil, err
	}
	job, err := client.Submit(ctx, spec, "", api.ReadOnce())
	if err != nil {
		return nil, err
	}

	// Read the result while the job runs, unless the job writes it to files.
	out := &clientResult{}
	id := job.GetId()
	read := make(chan error, 1)
	go func() {
		if spec.GetSink().GetFiles() != nil {
			read <- nil
			return
		}
		read <- out.fetch(ctx, client, id)
	}()

	for j, err := range client.Watch(ctx, id) {
		if err != nil {
			return nil, errors.Join(err, context.Cause(ctx))
		}
		job = j
		onStatus(job)
	}

	// A worker falls back to fetching all columns if the plan lacks one. The result would hide that planning bug.
	if job.GetStats().GetCounters().GetCustom()[queries.FetchedAllColumnsCounter] > 0 {
		return nil, errors.Join(errors.New("the plan selects too few columns of remote Parquet files"), <-read)
	}
	if err := <-read; api.Finished(job.GetState()) {
		return out, err
	}
	return nil, fmt.Errorf("%w: %s %s", errJobFailed, job.GetFailure().GetMessage(), job.GetFailure().GetDetail())
}

func (r *clientResult) fetch(ctx context.Context, client *api.Client, id string) error {
	result, err := client.Result(ctx, id)
	if err != nil {
		return err
	}
	defer result.Close()
	r.format = result.Header().GetFormat()
	r.columns = columnsOfResult(result.Header())
	r.data, err = io.ReadAll(result)
	return err
}

// columnsOfResult returns the columns of a result, in the engine's representation.
func columnsOfResult(header *pb.ResultHeader) (columns []*workpb.Column) {
	for _, c := range header.GetColumns() {
		columns = append(columns, &workpb.Column{Name: c.GetName(), Type: c.GetType()})
	}
	return columns
}
