package webhook

import (
	"cmp"
	"errors"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

var urlSchemes = []string{"http", "https"}

func init() {
	drivers.MarkLinked(drivers.Webhook)
	connector.Register(&connector.Connector{
		Kind: connectorspec.Kind{
			Name:                "a webhook",
			OutputTraits:        outputTraits,
			CheckJob:            checkJob,
			ProtoFieldName:      "webhook",
			StreamOutputSchemes: urlSchemes,
			ConvertURLToSink:    moveFolderURLToWebhook,
		},
		NewSink: newSink,
	})
}

func newSink(env connector.Env, job *workpb.JobContext) sink.Sink {
	return &Webhook{
		Network:          env.Network,
		Spec:             job.GetSpec().GetSink().GetWebhook(),
		JobName:          cmp.Or(job.GetSpec().GetName(), job.GetJobId()),
		IdempotencyScope: sink.OffsetsKey(job),
		IsFiniteJob:      job.GetSpec().GetFollow() == nil,
		Log:              env.Log,
		DryRunOutput:     env.DryRunOutput,
	}
}

// outputTraits describes a webhook as an output, for the planner.
func outputTraits(to *pb.Sink) connectorspec.OutputTraits {
	hook := to.GetWebhook()
	return connectorspec.OutputTraits{
		CommitMode:            connectorspec.SendMessages,
		DisplayName:           "the webhook",                     // the URL may be a secret
		SecretToRedact:        location.Parse(hook.GetUrl()).Key, // chat services put their secret key into the path
		CannotStoreBookmarkID: true,
		SendsAlerts:           true,
		KeyColumns:            hook.GetKey(),
		NeedsJSON:             true,
		DelaysOrRepeatsAlerts: hook.GetHold() != nil || hook.GetRepeat() != nil,
		WriteOptions:          &pb.Sink{Webhook: &pb.Webhook{Key: hook.GetKey()}},
	}
}

// moveFolderURLToWebhook handles a web address that is given as a sink's output folder. It moves the address to
// sink.webhook.
func moveFolderURLToWebhook(to *pb.Sink) error {
	address := to.GetFiles().GetFolder()
	if !proto.Equal(to.GetFiles(), &pb.FileSink{Folder: address}) {
		return errors.New("options for output files don't apply to a webhook: leave out flags such as --overwrite and --partition-by")
	}
	to.Webhook = cmp.Or(to.Webhook, &pb.Webhook{})
	to.Files = nil
	to.Webhook.Url = address
	return nil
}

// checkJob implements connectorspec.Kind.CheckJob.
func checkJob(spec *pb.JobSpec, c connectorspec.Checker) {
	if !slices.Contains(urlSchemes, location.Parse(spec.GetSink().GetWebhook().GetUrl()).Scheme) {
		c.AddError("sink.webhook.url", "is not an http or https URL", "begin it with http:// or https://")
	}
}
