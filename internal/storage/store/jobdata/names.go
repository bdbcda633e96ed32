// Package jobdata defines the names of a job's objects in the store, and the format of outputs,
// uploads and program logs. Each is a sequence of frames with checksums, and ends with an empty
// frame. The package doesn't interpret frames, and the ledger decides how long an object is kept.
package jobdata

import (
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"path"
	"strconv"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// All objects of a job are below one prefix:
//
//	jobs/JOB/stage-STAGE/FENCE  the output of one attempt, or its dead letters (see DeadLetterStage)
//	jobs/JOB/stage-STAGE/UNIQUE a stream's appended input, or its results (see StreamInputStage)
//	jobs/JOB/upload/INDEX       a file that the client has uploaded
//	jobs/JOB/log/TIME-UNIQUE    the standard error of a program
//	jobs/JOB/files/FENCE        the input files of a large plan (see package filelist)
//	jobs/JOB/state/NAME         changes of a function's states, and recent dead letters, of a stream without a bookmark
//
// A fence identifies a lease by the log's ID, the leader's term and the lease's number. Two attempts at the same batch
// therefore never write the same object.

// RootPrefix is the prefix of all objects of jobs.
const RootPrefix = "jobs/"

// JobPrefix returns the prefix of all objects of a job.
func JobPrefix(job uint64) string { return RootPrefix + strconv.FormatUint(job, 10) + "/" }

// JobIDFromName returns the job in an object's name, or 0 if there is none.
func JobIDFromName(name string) uint64 {
	number, _, _ := strings.Cut(strings.TrimPrefix(name, RootPrefix), "/")
	id, err := strconv.ParseUint(number, 10, 64)
	if err != nil {
		return 0
	}
	return id
}

// StagePrefix returns the prefix of a stage's outputs.
func StagePrefix(job uint64, stage int) string {
	return BatchOutputPrefix(job) + strconv.Itoa(stage) + "/"
}

// DeadLetterStage is the pseudo-stage under which a job's dead letters are stored.
const DeadLetterStage = 1000

// The pseudo-stages under which a stream's appended input and its results are stored.
const (
	StreamInputStage   = 1001
	StreamResultsStage = 1002
)

// DeadLetterRange returns the range under which the dead letters of r are stored.
func DeadLetterRange(r *pb.Range) *pb.Range {
	return &pb.Range{Job: r.GetJob(), Stage: DeadLetterStage, From: r.GetFrom(), To: r.GetTo()}
}

// UploadPrefix returns the prefix of the files that a job's client uploaded.
func UploadPrefix(job uint64) string { return JobPrefix(job) + "upload/" }

// UploadName returns the name of the upload with the given index in a job's list.
func UploadName(job uint64, index int) string { return UploadPrefix(job) + strconv.Itoa(index) }

// LatestProgramUploads maps the name of each program file to the index of its latest version in a job's uploads. A name
// can appear several times, because a retry appends the files that have changed.
func LatestProgramUploads(files []*pb.Upload) map[string]int {
	latest := map[string]int{}
	for i, f := range files {
		if f.GetProgram() {
			latest[f.GetName()] = i
		}
	}
	return latest
}

// BatchOutputPrefix returns the prefix of a job's batch outputs and dead letters.
func BatchOutputPrefix(job uint64) string { return JobPrefix(job) + "stage-" }

// ProgramLogPrefix returns the prefix of the objects that hold the standard error of a job's
// programs.
func ProgramLogPrefix(job uint64) string { return JobPrefix(job) + "log/" }

// ProgramLogName returns the name of an object under ProgramLogPrefix. The names sort by time, and the unique suffix
// prevents collisions.
func ProgramLogName(job uint64, at time.Time, unique string) string {
	return fmt.Sprintf("%s%020d-%s", ProgramLogPrefix(job), at.UnixNano(), unique)
}

// OutputName returns the name of an attempt's output. The fence makes it unique.
func OutputName(r *pb.Range, f *workpb.Fence) string {
	name := append(make([]byte, 0, 128), RootPrefix...) // avoid Sprintf, because this runs for every attempt
	name = append(strconv.AppendUint(name, r.GetJob(), 10), "/stage-"...)
	name = append(strconv.AppendInt(name, int64(r.GetStage()), 10), '/')
	name = append(hex.AppendEncode(name, binary.BigEndian.AppendUint64(make([]byte, 0, 8), f.GetLogId())), '-')
	name = append(strconv.AppendUint(name, f.GetTerm(), 10), '-')
	return string(strconv.AppendUint(name, f.GetLeaseNumber(), 10))
}

// OutputTerm returns the leader's term in a name that begins with an OutputName, and whether the name has one.
func OutputTerm(name string) (term uint64, ok bool) {
	var logID uint64
	_, err := fmt.Sscanf(name[strings.LastIndexByte(name, '/')+1:], "%x-%d-", &logID, &term)
	return term, err == nil
}

// FileListPrefix returns the prefix of a job's file lists.
func FileListPrefix(job uint64) string { return JobPrefix(job) + "files/" }

// FileListName returns the name of the file list that a planning lease may write.
func FileListName(r *pb.Range, f *workpb.Fence) string {
	return FileListPrefix(r.GetJob()) + path.Base(OutputName(r, f))
}

// StateChangesPrefix returns the prefix of the changes that a stream without a bookmark saves of its function's states.
func StateChangesPrefix(job uint64) string { return JobPrefix(job) + "state/" }

// IsStateChanges reports whether a name is a StateChangesPrefix, or an object directly below one.
func IsStateChanges(name string) bool {
	return path.Dir(name)+"/" == StateChangesPrefix(JobIDFromName(name))
}

// OverflowName returns the name of the object that holds the large fields of a message. The parameter sum is the
// hash of these fields.
func OverflowName(prefix string, sum []byte) string {
	return prefix + "overflow-" + hex.EncodeToString(sum)
}

// HashFromOverflowName returns the hash in a name from OverflowName, or nil for any other name.
func HashFromOverflowName(name string) []byte {
	digits, ok := strings.CutPrefix(path.Base(name), "overflow-")
	sum, err := hex.DecodeString(digits)
	if !ok || err != nil {
		return nil
	}
	return sum
}

// MaxSeekPoints limits Output.seek_points, the positions from which a reader can start in the middle of an output.
const MaxSeekPoints = 64
