package cli

import (
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

// jobJSON is a job as JSON. Times are in seconds, sizes are in bytes.
type jobJSON struct {
	ID          string     `json:"id"`
	Name        string     `json:"name"`
	User        string     `json:"user"`
	State       string     `json:"state"`
	Paused      bool       `json:"paused"`
	Uploading   bool       `json:"uploading,omitempty"` // its client has not sent all of its files
	Submitted   *time.Time `json:"submitted,omitempty"`
	Ended       *time.Time `json:"ended,omitempty"`
	FinishBy    *time.Time `json:"finish_by,omitempty"`
	Kept        bool       `json:"kept"`
	Expires     *time.Time `json:"expires,omitempty"`
	ResultBytes int64      `json:"result_bytes"`
	jobFigures
	BatchesRunning int64        `json:"batches_running"`
	PositionsDone  int64        `json:"positions_done"`
	PositionsTotal int64        `json:"positions_total"`
	Remaining      *float64     `json:"remaining_seconds,omitempty"`
	Status         string       `json:"status,omitempty"` // of a job that follows its input
	Failure        *failureJSON `json:"failure,omitempty"`
	Waiting        []string     `json:"waiting,omitempty"` // in get and watch
}

// jobFigures are the statistics that jobJSON and summary share.
type jobFigures struct {
	Batches         int64            `json:"batches"`
	Merges          int64            `json:"merges"`
	RecordsIn       int64            `json:"records_in"`
	BytesIn         int64            `json:"bytes_in"`
	RecordsOut      int64            `json:"records_out"`
	BytesOut        int64            `json:"bytes_out"`
	RecordsSkipped  int64            `json:"records_skipped"`
	Retries         int64            `json:"retries"`
	Wasted          int64            `json:"wasted"`
	BatchSize       float64          `json:"batch_size_records"`
	BatchTime       float64          `json:"batch_time_seconds"`
	ProcessingSpeed float64          `json:"processing_speed_records_per_second"`
	DelayTime       float64          `json:"delay_time_seconds"`
	SlotTime        *slotJSON        `json:"slot_seconds,omitempty"`
	Elapsed         float64          `json:"elapsed_seconds"`
	Counters        map[string]int64 `json:"counters,omitempty"`
	Notes           []string         `json:"notes,omitempty"`
}

func figuresOf(job *pb.Job) jobFigures {
	stats, counters := job.GetStats(), job.GetStats().GetCounters()
	return jobFigures{
		Batches: stats.GetBatchesDone(), Merges: stats.GetMerges(), Retries: stats.GetRetries(), Wasted: stats.GetWasted(),
		RecordsIn: counters.GetRecordsIn(), BytesIn: counters.GetBytesIn(), RecordsOut: counters.GetRecordsOut(), BytesOut: counters.GetBytesOut(),
		RecordsSkipped: counters.GetRecordsSkipped(), Counters: counters.GetCustom(), Notes: job.GetNotes(),
		BatchSize: stats.GetBatchRecords(), BatchTime: stats.GetBatchTime().AsDuration().Seconds(),
		ProcessingSpeed: stats.GetRecordsPerSecond(), DelayTime: stats.GetDelayTime().AsDuration().Seconds(),
		SlotTime: viewSlots(stats.GetSlotTime()), Elapsed: stats.GetElapsed().AsDuration().Seconds(),
	}
}

// failureJSON is why a job failed, or its retry.
type failureJSON struct {
	Message    string    `json:"message"`
	Class      string    `json:"class"`
	ExitStatus int32     `json:"exit_status,omitempty"`
	Signal     string    `json:"signal,omitempty"`
	Detail     string    `json:"detail,omitempty"`
	BadRecords []badJSON `json:"bad_records,omitempty"`
}

// badJSON is a record that could not be read.
type badJSON struct {
	File   string `json:"file"`
	Offset int64  `json:"offset"`
	Record string `json:"record"`
	Reason string `json:"reason"`
}

// viewJob is a job as JSON.
func viewJob(job *pb.Job) jobJSON {
	stats := job.GetStats()
	v := jobJSON{
		ID: job.GetId(), Name: job.GetName(), User: job.GetUser(), State: api.ShortName(job.GetState()), Paused: job.GetPaused(), Uploading: job.GetUploading(),
		Submitted: timeOf(job.GetSubmitted()), Ended: timeOf(job.GetEnded()),
		FinishBy: timeOf(job.GetFinishBy()), Kept: job.GetKept(), Expires: timeOf(job.GetExpires()), ResultBytes: job.GetResultBytes(),
		jobFigures: figuresOf(job), BatchesRunning: stats.GetBatchesRunning(), Status: stats.GetStatus(),
		PositionsDone: stats.GetPositionsDone(), PositionsTotal: stats.GetPositionsTotal(),
	}
	if left := stats.GetRemaining(); left != nil {
		v.Remaining = new(left.AsDuration().Seconds())
	}
	if job.GetFailure() != nil { // of one that is done: of its retry
		v.Failure = viewFailure(job)
	}
	return v
}

func viewFailure(job *pb.Job) *failureJSON {
	f := job.GetFailure()
	v := &failureJSON{
		Message: f.GetMessage(), Class: api.ShortName(job.GetFailureClass()),
		ExitStatus: max(f.GetExitStatus(), 0), Signal: f.GetSignal(), Detail: f.GetDetail(),
	}
	for _, bad := range f.GetBadRecords() {
		v.BadRecords = append(v.BadRecords, badJSON{bad.GetFile(), bad.GetOffset(), bad.GetRecord(), bad.GetReason()})
	}
	return v
}

// timeOf is a time; nil for none.
func timeOf(at *timestamppb.Timestamp) *time.Time {
	if at == nil {
		return nil
	}
	return new(at.AsTime())
}

func views[Message, View any](messages []Message, convert func(Message) View) []View {
	list := make([]View, len(messages))
	for i, m := range messages {
		list[i] = convert(m)
	}
	return list
}
