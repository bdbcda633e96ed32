package coordinator

import (
	"bytes"
	"cmp"
	"context"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/redact"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/storage/store/overflow"
)

// A job's environment variables often contain credentials, which should not stay on disk once the job no longer needs
// them. Their values can be in the job's spec, and also in anything that a program printed: failures, reports about
// records, and log pages. This file removes them from the spec, and masks them everywhere else.

// eraseEnvVariables removes the environment variables from the state and the stored objects of a job that can't run
// again. The log still contains the variables, so the caller must then replace the log with a snapshot.
func eraseEnvVariables(ctx context.Context, jobStore store.Store, j *state.Job) error {
	whole, err := overflow.NewReader(jobStore).RestoreJobContext(ctx, jobDefinition(j))
	if err != nil {
		return err
	}

	secrets := redact.JobSecrets(whole.Spec).Union(j.Settings.FormerSecrets)
	erasedCount := len(j.Settings.FormerSecrets)
	for _, stage := range jobspec.FlattenedStages(whole.Spec) {
		erasedCount += len(jobspec.StageEnv(stage))
		clear(jobspec.StageEnv(stage))
	}
	if erasedCount == 0 {
		return nil
	}

	// Update the job's state.
	revision, largeFields := wire.BuildJobRevision(j.Settings, whole.Spec, nil)
	revision.Settings.FormerSecrets = nil
	revision.Settings.VariablesForgotten = len(secrets) > 0
	j.Settings = revision.Settings
	j.EncodedSpec = revision.Spec
	j.Failure = redact.Message(secrets, j.Failure)
	for _, reports := range [][]*pb.Failure{j.UnreadableRecordReports, j.FailedRecordReports} {
		for i, f := range reports {
			reports[i] = redact.Message(secrets, f)
		}
	}

	// Update its objects. Delete the old spec even if the logs can't be masked, so that fewer secrets remain.
	prefix := jobdata.JobPrefix(uint64(j.ID))
	maskErr := maskSecretsInLogs(ctx, jobStore, j.ID, secrets)
	deleteErr := store.DeleteAll(ctx, jobStore, jobdata.OverflowName(prefix, nil))
	if err := cmp.Or(maskErr, deleteErr); err != nil {
		return err
	}
	if largeFields == nil {
		return nil
	}
	_, err = overflow.Write(ctx, jobStore, prefix, largeFields)
	return err
}

// maskSecretsInLogs masks secrets in a job's stored log pages. It rewrites each page that contains a secret.
func maskSecretsInLogs(ctx context.Context, jobStore store.Store, id model.JobID, secrets redact.Secrets) error {
	for object, err := range jobStore.List(ctx, jobdata.ProgramLogPrefix(uint64(id)), "") {
		if err != nil {
			return err
		}
		encoded, err := jobdata.ReadSingleFrame(ctx, jobStore, object.Name, maxLogPageBytes)
		if err != nil {
			return err
		}
		if !secrets.AppearIn(encoded) {
			continue
		}
		page := &pb.LogPage{}
		if err := proto.Unmarshal(encoded, page); err != nil {
			continue // a page that can't be decoded can't be masked either
		}

		// Objects are immutable, so replace the page. Create it even if Delete fails, because the deletion may have
		// taken effect.
		masked := jobdata.EncodeSingleFrame(model.MustMarshal(redact.Message(secrets, page)))
		deleteErr := jobStore.Delete(ctx, object.Name)
		createErr := jobStore.Create(ctx, object.Name, bytes.NewReader(masked))
		if err := cmp.Or(deleteErr, createErr); err != nil {
			return err
		}
	}
	return nil
}
