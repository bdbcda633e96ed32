package cli

import (
	"fmt"
	"io/fs"
	"path/filepath"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	sinks "github.com/millrace/millrace/worker/sink"
)

// summary is what happened, as --stats writes it. Times are in seconds, memory
// is in bytes. Only `run` sets memory and slots: a cluster's are not known
// here.
type summary struct {
	Job             string           `json:"job"`
	Name            string           `json:"name,omitempty"`
	State           string           `json:"state"`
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
	Elapsed         float64          `json:"elapsed_seconds"` // of the job
	Wall            float64          `json:"wall_seconds"`    // and until its result was written
	PeakMemory      int64            `json:"peak_memory_bytes,omitempty"`
	PeakChildMemory int64            `json:"peak_child_memory_bytes,omitempty"`
	Slots           int              `json:"slots,omitempty"`
	SlotTime        *slotJSON        `json:"slot_seconds,omitempty"`
	Counters        map[string]int64 `json:"counters,omitempty"`
	Output          string           `json:"output,omitempty"`       // the result's file or folder
	OutputFiles     int              `json:"output_files,omitempty"` // files in that folder
	Notes           []string         `json:"notes,omitempty"`
	Failure         string           `json:"failure,omitempty"`

	wall time.Duration
}

func (r *job) summarize(last *pb.Job) summary {
	stats := last.GetStats()
	counters := stats.GetCounters()
	var own, child int64
	if r.options.slots > 0 {
		own, child = peakMemory()
	}
	wall := time.Since(r.started)
	folder, files := r.written(last)
	bytesOut := counters.GetBytesOut()
	if f := r.out.file; f != nil && f.saved != nil {
		folder, bytesOut = f.path, f.saved.Size()
	}
	return summary{
		Output: folder, OutputFiles: files,
		Job: last.GetId(), Name: last.GetName(), State: stateName(last.GetState()),
		Batches: stats.GetBatchesDone(), Merges: stats.GetMerges(),
		RecordsIn: counters.GetRecordsIn(), BytesIn: counters.GetBytesIn(),
		RecordsOut: counters.GetRecordsOut(), BytesOut: bytesOut,
		RecordsSkipped: counters.GetRecordsSkipped(), Counters: counters.GetCustom(),
		Retries: stats.GetRetries(), Wasted: stats.GetWasted(),
		BatchSize: stats.GetBatchRecords(), BatchTime: stats.GetBatchTime().AsDuration().Seconds(),
		ProcessingSpeed: stats.GetRecordsPerSecond(), DelayTime: stats.GetDelayTime().AsDuration().Seconds(),
		Elapsed: stats.GetElapsed().AsDuration().Seconds(), PeakMemory: own, PeakChildMemory: child,
		Slots: r.options.slots, SlotTime: viewSlots(stats.GetSlotTime()), Notes: last.GetNotes(), Failure: last.GetFailure().GetMessage(),
		Wall: wall.Seconds(), wall: wall,
	}
}

// written is the folder of a job's result, and how many files a job that is done
// has put there.
func (r *job) written(last *pb.Job) (folder string, files int) {
	folder = r.spec.GetSink().GetFiles().GetFolder()
	if folder == "" || last.GetState() != pb.JobState_JOB_STATE_DONE {
		return "", 0
	}
	err := filepath.WalkDir(folder, func(_ string, entry fs.DirEntry, err error) error {
		if err == nil && !entry.IsDir() && entry.Name() != sinks.SuccessMark {
			files++
		}
		return err
	})
	if err != nil {
		return folder, 0
	}
	return folder, files
}

// String returns the line printed after a job: its time, the records and bytes it read, and its retries.
func (s summary) String() string {
	text := s.State + " in " + rounded(s.wall.Round(time.Millisecond))
	if s.Batches == 0 && s.Retries == 0 {
		return text
	}
	return fmt.Sprintf("%s: %s, %s, %s", text, count(s.RecordsIn, "record", "records"), size(s.BytesIn), count(s.Retries, "retry", "retries"))
}
