package view

import (
	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

// JobState returns a job's state as one word, which may also be uploading or paused.
func JobState(job *pb.Job) string {
	if job.GetUploading() {
		return "uploading"
	}
	if job.GetPaused() && !api.Ended(job.GetState()) {
		return "paused"
	}
	return api.ShortName(job.GetState())
}
