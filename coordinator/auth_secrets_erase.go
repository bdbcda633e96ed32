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
	"github.com/millrace/millrace/internal/contract/mask"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/output"
	"github.com/millrace/millrace/internal/storage/store/overflow"
)

// eraseEnvVariables removes the environment variables from the state and the stored objects of a job that can't run
// again. The log still contains the variables, so the caller must then replace the log with a snapshot.
func eraseEnvVariables(ctx context.Context, jobStore store.Store, j *state.Job) error {
	whole, err := overflow.NewReader(jobStore).Context(ctx, jobDefinition(j))
	if err != nil {
		return err
	}
	secrets := mask.Of(whole.Spec).With(j.Settings.FormerSecrets)
	found := len(j.Settings.FormerSecrets)
	for _, stage := range jobspec.Stages(whole.Spec) {
		found += len(jobspec.Variables(stage))
		clear(jobspec.Variables(stage))
	}
	if found == 0 {
		return nil
	}
	r, large := wire.BuildJobRevision(j.Settings, whole.Spec, nil)
	r.Settings.FormerSecrets = nil
	r.Settings.VariablesForgotten = len(secrets) > 0
	j.Settings = r.Settings
	j.EncodedSpec = r.Spec
	j.Failure = mask.Message(secrets, j.Failure)
	for _, reports := range [][]*pb.Failure{j.SkippedRecordReports, j.FailedRecordReports} {
		for i, f := range reports {
			reports[i] = mask.Message(secrets, f)
		}
	}
	prefix := output.JobPrefix(uint64(j.ID))
	err = cmp.Or(maskSecretsInLogs(ctx, jobStore, j.ID, secrets), store.DeleteAll(ctx, jobStore, output.OverflowName(prefix, nil)))
	if err == nil && large != nil {
		_, err = overflow.Write(ctx, jobStore, prefix, large)
	}
	return err
}

// maskSecretsInLogs masks secrets in a job's stored log pages. It rewrites each page that contains a secret.
func maskSecretsInLogs(ctx context.Context, jobStore store.Store, id model.JobID, secrets mask.Secrets) error {
	for object, err := range jobStore.List(ctx, output.LogPrefix(uint64(id)), "") {
		if err != nil {
			return err
		}
		encoded, err := output.ReadSingle(ctx, jobStore, object.Name, maxLogPageBytes)
		if page := (&pb.LogPage{}); err == nil && secrets.In(encoded) && proto.Unmarshal(encoded, page) == nil {
			masked := output.Single(model.MustMarshal(mask.Message(secrets, page)))
			err = cmp.Or(jobStore.Delete(ctx, object.Name), jobStore.Create(ctx, object.Name, bytes.NewReader(masked)))
		}
		if err != nil {
			return err
		}
	}
	return nil
}
