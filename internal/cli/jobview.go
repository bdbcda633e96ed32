package cli

import (
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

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

// slotJSON is what slots have spent their time on, in seconds.
type slotJSON struct {
	Useful   float64 `json:"useful,omitempty"`
	Retried  float64 `json:"retried,omitempty"`
	Bisected float64 `json:"bisected,omitempty"`
	Raced    float64 `json:"raced,omitempty"`
	Refused  float64 `json:"refused,omitempty"`
	Idle     float64 `json:"idle,omitempty"`
}

func viewSlots(t *pb.SlotTime) *slotJSON {
	if t == nil {
		return nil
	}
	seconds := func(d *durationpb.Duration) float64 { return d.AsDuration().Seconds() }
	return &slotJSON{seconds(t.GetUseful()), seconds(t.GetRetried()), seconds(t.GetBisected()), seconds(t.GetRaced()), seconds(t.GetRefused()), seconds(t.GetIdle())}
}
