package coordinator

import (
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A job may have committed output before it is retried. If its batches are independent, the retry only adds the missing
// records. If the job combines batches, as an aggregation does, the retry must instead replace the whole result, which
// not every sink allows. This file decides whether a retry is compatible with what the job has already written.

// checkResultReplaceable refuses a retry if it would have to replace results that can't be withdrawn, such as messages
// in a topic. The planner makes the remaining checks, which need access to the destination.
func checkResultReplaceable(job *state.Job) error {
	if !job.CanBeRetried() || job.OutputRepairMode() != workpb.RepairMode_REPAIR_MODE_REPLACE {
		return nil
	}

	var obstacle string
	spec := wire.DecodeSpec(job.EncodedSpec)
	switch destination := connectorspec.TraitsForSink(spec.GetSink()); {
	case retrySkipsCommittedFiles(job, spec):
		return checkRetryMaySkipExisting(job, spec)
	case destination.CommitMode == connectorspec.SendMessages:
		obstacle = destination.DisplayName + " can't take messages back"
	case destination.CommitMode == connectorspec.CommitRows && !destination.UpsertsByKey &&
		connectorspec.IfExists(spec.GetSink()) == pb.IfExists_IF_EXISTS_APPEND:
		obstacle = "its rows can't be found in a shared table without a key"
	default:
		return nil
	}
	return rpc.Errorf(api.Conflict, "a retry would write the job's whole result again, because the job combines batches, but %s: "+
		"run the records that were sent to the dead letters as a new job", obstacle)
}

// retrySkipsCommittedFiles reports whether a retry reruns a stage that writes one named output file per item, and has
// already committed some of these files. The retry can't replace committed files, so it skips the items that
// produced them.
func retrySkipsCommittedFiles(job *state.Job, spec *pb.JobSpec) bool {
	if len(job.OutputCommits) == 0 || jobspec.FilePerInvocationStage(spec) == nil {
		return false
	}
	stage, _ := job.LastStageWhoseCallsRetryRepeats()
	return stage > 0
}

// checkRetryMaySkipExisting checks a retry that skips the items whose output files exist (see
// retrySkipsCommittedFiles). It refuses the retry if an existing file may have come from another item or another job,
// because the wrong item would then be skipped.
func checkRetryMaySkipExisting(job *state.Job, spec *pb.JobSpec) error {
	const refusal = "a retry can't complete the job's named files, because %s: repeat its command with %s"
	switch _, onlyGrows := job.LastStageWhoseCallsRetryRepeats(); {
	case jobspec.OutputsUseItemNumber(spec):
		return rpc.Errorf(api.Conflict, refusal, "the new items would change the numbers at {#} in the file names", "another output folder")
	case jobspec.SkipsExistingOutputs(spec): // the user has already chosen to keep existing files
	case !onlyGrows:
		return rpc.Errorf(api.Conflict, refusal, "the earlier items may change", "--skip-existing, which keeps their files, or with another output folder")
	case jobspec.SinkIfExists(spec.GetSink()) == pb.IfExists_IF_EXISTS_APPEND:
		return rpc.Errorf(api.Conflict, refusal, "it can't distinguish this job's files from those of other jobs in the folder", "--skip-existing in place of --append")
	}
	return nil
}

// specWithSkipExisting returns a copy of the spec that skips each item whose output file already exists. The spec must
// write named files.
func specWithSkipExisting(spec *pb.JobSpec) *pb.JobSpec {
	spec = model.ShallowCopy(spec)
	spec.Sink = proto.CloneOf(spec.Sink)
	spec.Sink.Files.IfExists = pb.IfExists_IF_EXISTS_SKIP_EXISTING
	return spec
}

// keepsUncommittedFilesForRetry reports whether an ended job has uncommitted output files that must be kept for a
// retry.
func keepsUncommittedFilesForRetry(job *state.Job) bool {
	if job == nil || job.Settings.IsStream {
		return false
	}
	retryReusesOutput := job.FailedRetryProgress != nil || (job.IsResumable && job.HasReusableProgress())
	return retryReusesOutput && wire.HasExternalOutput(job.EncodedSpec)
}
