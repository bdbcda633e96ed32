// Package shellword quotes text for a POSIX shell. Its callers decide which words need quotes.
package shellword

import "strings"

// Quote puts each word in single quotes, so that a shell reads it literally, and joins the words with spaces.
//
// syntax.Quote of mvdan.cc/sh is no substitute. For a POSIX shell, it rejects a word with a tab, a newline or invalid
// UTF-8, all of which may occur in a file name. For Bash, it writes such a word as $'...', which dash misreads.
func Quote(words ...string) string {
	quoted := make([]string, len(words))
	for i, word := range words {
		quoted[i] = "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
	}
	return strings.Join(quoted, " ")
}
