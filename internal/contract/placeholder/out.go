package placeholder

import (
	"cmp"
	"regexp"
	"slices"
	"strings"
	"sync"
)

// Out describes the file or folder that a program makes at {out}.
type Out struct {
	// Extension is the file extension that follows {out} in the command, such as .txt in {out}.txt. It may be
	// empty. Values.Out must end with this extension.
	Extension string
	// IsFolder means that {out} must be an existing folder when the command starts, as in {out}/%d.png.
	IsFolder bool
	// FileExtension is the extension of the files that the program makes, such as .png for {out}/%d.png. If {out}
	// is a file, it equals Extension.
	FileExtension string
}

// HasOut reports whether a text has the built-in {out}.
func (n Names) HasOut(text string) bool {
	return slices.ContainsFunc(n.parse(text).holes, func(h hole) bool { return h.column == out })
}

var (
	leadingExtension = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`^(\.[\pL\pN_]+)+`) })
	// innerPath matches a path below {out}, such as /%d.png. Its capture group is the extension.
	innerPath = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`^"?/(?:[^\s.;&|]*((?:\.[\pL\pN_]+)+))?`) })
)

// takeOut describes how a command uses {out}. It also makes the extension that follows {out} part of the
// placeholder. If the command has a plain {out} too, the extension stays literal text and names a different file,
// as in `sort >{out}.tmp && mv {out}.tmp {out}`.
func takeOut(words []word) (found *Out, _ error) {
	var following []*string
	var extensions []string
	for i := range words {
		for j, h := range words[i].holes {
			if h.column != out {
				continue
			}
			found = new(Out)
			if h.part == "" {
				following = append(following, words[i].after(j))
				extensions = append(extensions, leadingExtension().FindString(strings.TrimPrefix(*words[i].after(j), `"`)))
			}
		}
	}
	slices.Sort(extensions)
	if len(extensions) > 0 {
		found.Extension = extensions[0]
		found.FileExtension = extensions[0]
	}
	for _, extension := range extensions {
		if !strings.HasPrefix(extension+".", found.Extension+".") {
			return nil, &Mistake{
				"has {out}" + found.Extension + " and {out}" + extension + ", but an invocation has one output",
				"make it a folder, as in {out}/a" + found.Extension + " and {out}/b" + extension,
			}
		}
	}
	for i, text := range following {
		*text = strings.Replace(*text, found.Extension, "", 1)
		if inner := innerPath().FindStringSubmatch(*text); inner != nil {
			found.IsFolder = found.IsFolder || i == 0
			found.FileExtension = cmp.Or(inner[1], found.FileExtension)
		}
	}
	return found, nil
}
