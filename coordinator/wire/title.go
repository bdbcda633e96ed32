package wire

import (
	"cmp"
	"maps"
	"path"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/rawproto"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/mask"
	"github.com/millrace/millrace/internal/contract/protocol"
)

const (
	// maxTitle limits Job.title, in bytes.
	maxTitle = 100
	// maxTitleValue limits a parameter's value in a title, in bytes.
	maxTitleValue = 30
	// titleSource is how many bytes of a stage's text are read to make a title. It exceeds maxTitle because much
	// of the text may be indentation.
	titleSource = 1_000
)

// Title returns a job's name, or else a summary of its stages.
func Title(j *state.Job) string {
	if j.Settings.Summary != "" {
		return j.Settings.Summary
	}
	name, _ := rawproto.Field(j.EncodedSpec, nameField)
	return protocol.Clip(string(name), maxTitle)
}

// Summary returns a one-line summary of a job: its parameters and the text of its stages, shortened and with secrets
// masked. It returns "" for a job with a name, which needs no summary.
func Summary(spec *pb.JobSpec) string {
	if spec.GetName() != "" {
		return ""
	}
	secrets := mask.Of(spec)
	var stages []string
	for _, s := range jobspec.Stages(spec) {
		_, function := path.Split(s.GetPython())
		if text, _ := secrets.Start(cmp.Or(s.GetSql(), s.GetCommand(), s.GetFunction(), function), titleSource); text != "" {
			stages = append(stages, strings.Join(strings.Fields(text), " "))
		}
	}
	var words []string
	params := mask.Message(secrets, &pb.JobSpec{Params: spec.GetParams()}).GetParams()
	for _, name := range slices.Sorted(maps.Keys(params)) {
		words = append(words, strings.Fields(name+"="+protocol.Clip(params[name], maxTitleValue))...)
	}
	words = append(words, cmp.Or(strings.Join(stages, " | "), "copy"))
	line, _ := secrets.Start(strings.Join(words, " "), maxTitle)
	return line
}
