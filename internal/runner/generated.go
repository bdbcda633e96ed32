package runner

import (
	"os"
	"path/filepath"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/jobspec"
)

func isGenerated(stage *pb.Stage) bool { return jobspec.IsGenerated(stage.GetPython()) }

// attachments returns the files that a job's generated modules need on every worker.
func attachments(spec *pb.JobSpec) (paths []string) {
	for _, stage := range jobspec.Stages(spec) {
		if path := jobspec.Directive(stage, "attach"); path != "" {
			paths = append(paths, path)
		}
	}
	return paths
}

// addAttachments adds a job's attachments, for the folder in which its programs run.
func (u *uploadList) addAttachments(spec *pb.JobSpec) error {
	for _, path := range attachments(spec) {
		info, err := os.Stat(path)
		if err != nil {
			return invalid("the attachment of a Python module: %v", err)
		}
		u.add(&pb.Upload{Path: path, Name: filepath.Base(path), SizeBytes: info.Size(), ModifiedUnixNanos: info.ModTime().UnixNano(), Program: true})
	}
	return nil
}
