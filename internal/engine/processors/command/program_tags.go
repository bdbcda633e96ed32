package command

import (
	"io"
	"slices"

	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/cmdoutput"
	"github.com/millrace/millrace/internal/engine/processor"
)

// textOf returns the writer for the text of one invocation. The argument isData is as in cmdoutput.Framed.
func (p *program) textOf(tags []cmdoutput.Tag, isData func([]string) bool, to io.Writer) io.Writer {
	switch isTagged := p.step.GetOptions().GetTag(); {
	case p.step.GetFramed() && isTagged:
		return cmdoutput.Framed(to, tags, isData)
	case p.step.GetFramed():
		return cmdoutput.Framed(to, nil, isData)
	case isTagged:
		return cmdoutput.Tagged(to, tags)
	}
	return to
}

// fileTags returns the tags of an invocation over one file.
func fileTags(in processor.Input) []cmdoutput.Tag {
	name := in.MadeOf
	if name == "" && len(in.Parts) > 0 {
		name = in.Parts[0].Given
	}
	return []cmdoutput.Tag{{Name: "filename", Value: name}}
}

// tagsOf returns the tags of an invocation for one item. If the item is a plain line of input, its tag is named "1" rather
// than "line", because the output may have its own column named `line`. A single list of values has the name "1"
// too.
func (r *invocations) tagsOf(values placeholder.Values) (tags []cmdoutput.Tag) {
	switch {
	case !r.step.GetOptions().GetTag():
		return nil
	case r.in.Files, r.step.GetGetsFiles() && len(r.names) == 0:
		return fileTags(r.in)
	case slices.Equal(r.names, []string{"line"}):
		return []cmdoutput.Tag{{Name: "1", Value: values.Columns[0]}}
	}
	for i, name := range r.names {
		tags = append(tags, cmdoutput.Tag{Name: name, Value: values.Columns[i]})
	}
	return tags
}

// textOutput is an output whose bytes go through another writer.
type textOutput struct {
	processor.Output
	text io.Writer
}

func (o textOutput) Write(p []byte) (int, error) { return o.text.Write(p) }
