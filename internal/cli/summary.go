package cli

import (
	"fmt"
	"io/fs"
	"path/filepath"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	sinks "github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/view"
)

// summary is what happened, as --stats writes it. Times are in seconds, memory
// is in bytes. Only `run` sets memory and slots: a cluster's are not known
// here.
type summary struct {
	Job   string `json:"job"`
	Name  string `json:"name,omitempty"`
	State string `json:"state"`
	jobFigures
	Wall            float64 `json:"wall_seconds"` // and until its result was written
	PeakMemory      int64   `json:"peak_memory_bytes,omitempty"`
	PeakChildMemory int64   `json:"peak_child_memory_bytes,omitempty"`
	Slots           int     `json:"slots,omitempty"`
	Output          string  `json:"output,omitempty"`       // the result's file or folder
	OutputFiles     int     `json:"output_files,omitempty"` // files in that folder
	Failure         string  `json:"failure,omitempty"`

	wall time.Duration
}

func (r *job) summarize(last *pb.Job) summary {
	wall := time.Since(r.started)
	s := summary{
		Job: last.GetId(), Name: last.GetName(), State: api.ShortName(last.GetState()), jobFigures: figuresOf(last),
		Slots: r.options.slots, Failure: last.GetFailure().GetMessage(), Wall: wall.Seconds(), wall: wall,
	}
	if r.options.slots > 0 {
		s.PeakMemory, s.PeakChildMemory = peakMemory()
	}
	s.Output, s.OutputFiles = r.written(last)
	if f := r.out.file; f != nil && f.saved != nil {
		s.Output, s.BytesOut = f.path, f.saved.Size()
	}
	return s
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
	text := s.State + " in " + view.Duration(s.wall.Round(time.Millisecond))
	if s.Batches == 0 && s.Retries == 0 {
		return text
	}
	return fmt.Sprintf("%s: %s, %s, %s", text, view.Count(s.RecordsIn, "record", "records"), view.Size(s.BytesIn), view.Count(s.Retries, "retry", "retries"))
}
