package jobspec

import (
	"errors"
	"path/filepath"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Errors of SplitCommand.
var (
	errUnclosedQuote     = errors.New("the command has a quote that is never closed")
	errTrailingBackslash = errors.New("the command ends in a backslash, which escapes nothing")
	errEmptyCommand      = errors.New("the command is empty")
)

// RunsInShell reports whether a command with these options is a shell script.
func RunsInShell(o *pb.CommandOptions) bool { return o.GetShell() != pb.Shell_SHELL_UNSPECIFIED }

var scriptExtensions = strings.Fields(".py .so .sh .bash .zsh .awk .sed .jq .pl .rb .js .mjs .ts .r .jl .lua .php .jar .go .sql")

// HasScriptExtension reports whether a path has the extension of source code. Callers use it to tell a command's
// scripts from other files in the command line, which may be outputs.
func HasScriptExtension(path string) bool {
	return slices.Contains(scriptExtensions, strings.ToLower(filepath.Ext(path)))
}

// CommandArgv returns the program and the arguments that run a command. With a shell, the command is the
// last argument, and the error is nil.
func CommandArgv(line string, o *pb.CommandOptions) ([]string, error) {
	switch o.GetShell() {
	case pb.Shell_SHELL_UNSPECIFIED:
		return SplitCommand(line)
	case pb.Shell_SHELL_BASH: // --norc keeps bash from reading ~/.bashrc, as it would under sshd
		return []string{"bash", "--norc", "-o", "pipefail", "-c", line}, nil
	}
	return []string{"/bin/sh", "-c", line}, nil
}

// SplitCommand splits a command line into words by the shell's quoting rules, without
// expansions or comments. Whitespace separates words. Inside '…', every byte is literal.
// Inside "…", a backslash escapes `"`, `\`, `$`, a backquote and a newline. Elsewhere it
// escapes any byte.
func SplitCommand(line string) ([]string, error) {
	var t commandTokenizer
	for i := 0; i < len(line); i++ {
		t.consumeByte(line[i])
	}

	switch {
	case t.openQuote != 0:
		return nil, errUnclosedQuote
	case t.afterBackslash:
		return nil, errTrailingBackslash
	}

	t.finishWord()
	if len(t.words) == 0 {
		return nil, errEmptyCommand
	}
	return t.words, nil
}

// commandTokenizer is the state machine of SplitCommand, which consumes one byte at a time. Quotes don't end a word, so
// a"b c"d is the single word `ab cd`, and "" is an empty word.
type commandTokenizer struct {
	words          []string
	currentWord    []byte
	inWord         bool // a word has begun, though it may be empty
	openQuote      byte // the quote that is open; 0 for none
	afterBackslash bool // the previous byte was an escaping backslash
}

func (t *commandTokenizer) consumeByte(c byte) {
	switch {
	case t.afterBackslash:
		t.consumeEscapedByte(c)
	case c == '\\' && t.openQuote != '\'':
		t.afterBackslash = true
	case t.openQuote != 0:
		t.consumeQuotedByte(c)
	case c == '\'' || c == '"':
		t.openQuote = c
		t.inWord = true
	case strings.IndexByte(" \t\r\n", c) >= 0:
		t.finishWord()
	default:
		t.appendToWord(c)
	}
}

func (t *commandTokenizer) consumeEscapedByte(c byte) {
	t.afterBackslash = false
	if c == '\n' {
		return // a line continuation
	}
	if t.openQuote == '"' && strings.IndexByte("\"\\$`", c) < 0 {
		t.appendToWord('\\')
	}
	t.appendToWord(c)
}

func (t *commandTokenizer) consumeQuotedByte(c byte) {
	if c == t.openQuote {
		t.openQuote = 0
		return
	}
	t.appendToWord(c)
}

func (t *commandTokenizer) appendToWord(c byte) {
	t.currentWord = append(t.currentWord, c)
	t.inWord = true
}

func (t *commandTokenizer) finishWord() {
	if t.inWord {
		t.words = append(t.words, string(t.currentWord))
	}
	t.currentWord = t.currentWord[:0]
	t.inWord = false
}
