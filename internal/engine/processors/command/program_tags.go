package command

import (
	"io"
	"slices"

	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command/cmdoutput"
)

// A tag is an input value that labels an invocation's output, as with GNU parallel's --tag. If a later step merges the
// outputs into a table, they are written in frames (see package cmdoutput), and the tags become columns. Otherwise the
// tags' values prefix each line.

// newTextWriter returns the writer for the text of one invocation. The argument isInputRecord is as in
// cmdoutput.NewFrameWriter.
func (p *program) newTextWriter(tags []cmdoutput.Tag, isInputRecord func([]string) bool, to io.Writer) io.Writer {
	switch isTagged := p.step.GetOptions().GetTag(); {
	case p.step.GetFramed() && isTagged:
		return cmdoutput.NewFrameWriter(to, tags, isInputRecord)
	case p.step.GetFramed():
		return cmdoutput.NewFrameWriter(to, nil, isInputRecord)
	case isTagged:
		return cmdoutput.NewTagPrefixWriter(to, tags)
	}
	return to
}

// fileTags returns the tags of an invocation over one file.
func fileTags(in processor.Input) []cmdoutput.Tag {
	name := in.OriginalFile
	if name == "" && len(in.Parts) > 0 {
		name = in.Parts[0].UserPath
	}
	return []cmdoutput.Tag{{Name: "filename", Value: name}}
}

// outputTags returns the tags of an invocation for one item. If the item is a plain line of input, its tag is named "1"
// rather than "line", because the output may have its own column named `line`. A single list of values has the name "1"
// too.
func (b *perItemBatch) outputTags(values placeholder.Values) (tags []cmdoutput.Tag) {
	switch {
	case !b.step.GetOptions().GetTag():
		return nil
	case b.in.IsRecordPerFile, b.step.GetGetsFiles() && len(b.columnNames) == 0:
		return fileTags(b.in)
	case slices.Equal(b.columnNames, []string{"line"}):
		return []cmdoutput.Tag{{Name: "1", Value: values.Columns[0]}}
	}
	for i, name := range b.columnNames {
		tags = append(tags, cmdoutput.Tag{Name: name, Value: values.Columns[i]})
	}
	return tags
}

// redirectedTextOutput is an output whose bytes go through another writer.
type redirectedTextOutput struct {
	processor.Output
	text io.Writer
}

func (o redirectedTextOutput) Write(p []byte) (int, error) { return o.text.Write(p) }
