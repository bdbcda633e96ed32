package combos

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
	maxSlots    = 4
	slotMemory  = 192 << 20 // bytes
	jobPatience = 2 * time.Minute
)

// mill runs jobs. It has one embedded cluster for each number of slots. The clusters are reused across jobs, as
// real workers are, until Close.
type mill struct {
	folder   string
	lock     sync.Mutex
	clusters [maxSlots + 1]*embedded.Cluster
}

// with returns the client of the cluster with the given number of slots.
func (m *mill) with(slots int) (*api.Client, error) {
	m.lock.Lock()
	defer m.lock.Unlock()
	if m.clusters[slots] != nil {
		return m.clusters[slots].Client, nil
	}
	functions, err := function.NewRegistry(Functions()...)
	if err != nil {
		return nil, err
	}
	folder, err := os.MkdirTemp(m.folder, "spool-")
	if err != nil {
		return nil, err
	}
	m.clusters[slots], err = embedded.Start(embedded.Config{
		Slots: slots, MemoryBytes: int64(slots) * slotMemory, Folder: folder, Functions: functions,
		Logger: slog.New(slog.DiscardHandler), WarmSQL: true,
	})
	if err != nil {
		return nil, err
	}
	return m.clusters[slots].Client, nil
}

// Close ends all clusters.
func (m *mill) Close() error {
	var faults []error
	for _, c := range m.clusters {
		if c != nil {
			faults = append(faults, c.Close())
		}
	}
	return errors.Join(faults...)
}

// output is the result that a job's client has received.
type output struct {
	format  pb.Format
	columns []*workpb.Column
	data    []byte
}

// errFailed is the error for a job that failed.
var errFailed = errors.New("the job failed")

// run runs a job to its end, and reads its result meanwhile. It calls tell whenever the job's status changes.
func run(ctx context.Context, client *api.Client, file []byte, tell func(*pb.Job)) (*output, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, jobPatience, errors.New("the job hangs"))
	defer cancel()
	spec, err := jobspec.ParseJob(file, "job.json")
	if err != nil {
		return nil, err
	}
	job, err := client.Submit(ctx, spec, "", api.ReadOnce())
	if err != nil {
		return nil, err
	}
	out := &output{}
	id := job.GetId()
	read := make(chan error, 1)
	go func() {
		if spec.GetSink().GetFiles() != nil {
			read <- nil
			return
		}
		read <- out.read(ctx, client, id)
	}()
	for j, err := range client.Watch(ctx, id) {
		if err != nil {
			return nil, errors.Join(err, context.Cause(ctx))
		}
		job = j
		tell(job)
	}
	if job.GetStats().GetCounters().GetCustom()[queries.AllColumnsCounter] > 0 {
		return nil, errors.Join(errors.New("the plan selects too few columns of remote Parquet files"), <-read)
	}
	if err := <-read; api.Finished(job.GetState()) {
		return out, err
	}
	return nil, fmt.Errorf("%w: %s %s", errFailed, job.GetFailure().GetMessage(), job.GetFailure().GetDetail())
}

func (o *output) read(ctx context.Context, client *api.Client, id string) error {
	result, err := client.Result(ctx, id)
	if err != nil {
		return err
	}
	defer result.Close()
	o.format = result.Header().GetFormat()
	o.columns = columnsOfResult(result.Header())
	o.data, err = io.ReadAll(result)
	return err
}

// columnsOfResult returns the columns of a result, in the engine's representation.
func columnsOfResult(header *pb.ResultHeader) (columns []*workpb.Column) {
	for _, c := range header.GetColumns() {
		columns = append(columns, &workpb.Column{Name: c.GetName(), Type: c.GetType()})
	}
	return columns
}
