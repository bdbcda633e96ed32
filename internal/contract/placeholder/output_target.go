package placeholder

import (
	"cmp"
	"regexp"
	"slices"
	"strings"
	"sync"
)

// OutputTarget describes the file or folder that a program makes at {out}.
type OutputTarget struct {
	// Extension is the file extension that follows {out} in the command, such as .txt in {out}.txt. It may be
	// empty. Values.OutputPath must end with this extension.
	Extension string
	// IsFolder means that {out} must be an existing folder when the command starts, as in {out}/%d.png.
	IsFolder bool
	// FileExtension is the extension of the files that the program makes, such as .png for {out}/%d.png. If {out}
	// is a file, it equals Extension.
	FileExtension string
}

// HasOutPlaceholder reports whether a text has the built-in {out}.
func (n ColumnNames) HasOutPlaceholder(text string) bool {
	return slices.ContainsFunc(n.parseTemplate(text).placeholders, func(p placeholder) bool { return p.columnIndex == outputPathColumn })
}

var (
	leadingExtensionPattern = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`^(\.[\pL\pN_]+)+`) })
	// pathBelowOutPattern matches a path below {out}, such as /%d.png. Its capture group is the extension.
	pathBelowOutPattern = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`^"?/(?:[^\s.;&|]*((?:\.[\pL\pN_]+)+))?`) })
)

// extractOutputTarget describes how a command uses {out}. It also makes the extension that follows {out} part of the
// placeholder. If the command has a plain {out} too, the extension stays literal text and names a different file,
// as in `sort >{out}.tmp && mv {out}.tmp {out}`.
func extractOutputTarget(words []templateWord) (found *OutputTarget, _ error) {
	// For each {out} without a path modifier, collect the text that follows it, and the extension with which that
	// begins.
	var following []*string
	var extensions []string
	for i := range words {
		for j, p := range words[i].placeholders {
			if p.columnIndex != outputPathColumn {
				continue
			}
			found = new(OutputTarget)
			if p.pathModifier == "" {
				text := words[i].textAfterPlaceholder(j)
				following = append(following, text)
				extensions = append(extensions, leadingExtensionPattern().FindString(strings.TrimPrefix(*text, `"`)))
			}
		}
	}

	// The shortest extension is the output's. The others must extend it, as .txt.tmp extends .txt.
	slices.Sort(extensions)
	if len(extensions) > 0 {
		found.Extension = extensions[0]
		found.FileExtension = extensions[0]
	}
	for _, extension := range extensions {
		if !strings.HasPrefix(extension+".", found.Extension+".") {
			return nil, &UsageError{
				"has {out}" + found.Extension + " and {out}" + extension + ", but an invocation has one output",
				"make it a folder, as in {out}/a" + found.Extension + " and {out}/b" + extension,
			}
		}
	}

	// Remove the extension from the literal text, since the value of {out} will include it. The output is a folder if
	// the first {out} is followed by a slash.
	for i, text := range following {
		*text = strings.Replace(*text, found.Extension, "", 1)
		if inner := pathBelowOutPattern().FindStringSubmatch(*text); inner != nil {
			found.IsFolder = found.IsFolder || i == 0
			found.FileExtension = cmp.Or(inner[1], found.FileExtension)
		}
	}
	return found, nil
}
