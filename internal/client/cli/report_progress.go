package cli

import (
	"cmp"
	"fmt"
	"io"
	"math"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/mattn/go-runewidth"
	"github.com/vbauerster/mpb/v8"
	"github.com/vbauerster/mpb/v8/decor"
	"golang.org/x/term"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/runner"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// This file draws the progress bar: a headline, the bar itself, statistics, and a row for each running program.
//
//	 42% [=========>--------------]  2 retries  1.2 GB/s  12s left
//
// The first update starts a timer, and the bar appears when it fires. The bar shares the terminal with messages and
// often with the job's result. Messages are printed above it through Write, whereas the result is written between calls
// to hide and unhide. Those calls nest, and the bar is visible only while hideCount is zero.

// barShowDelay is the time before the progress bar appears, so that short jobs never show one.
const barShowDelay = 300 * time.Millisecond

// The widths of the progress bar's parts, in characters.
const (
	// barWidth is the normal width of the bar, without the text around it.
	barWidth = 24
	// minBarWidth is the width to which the bar may shrink to make room for the statistics next to
	// it.
	minBarWidth = 12
	// minLineWidthForBar is the free width that a line needs for the bar to keep minBarWidth. On a narrower line, the
	// statistics may take all the free width.
	minLineWidthForBar = 40
)

// progressBar shows a job's progress on a terminal. It is also an io.Writer, which prints text above
// the bar.
type progressBar struct {
	out     *os.File
	enabled bool
	// status is what the bar displays. It is atomic so that the drawing goroutine can read it without
	// waiting for mu.
	status atomic.Pointer[barStatus]

	mu        sync.Mutex
	showTimer *time.Timer   // makes the bar appear after barShowDelay; nil before the first update
	renderer  *mpb.Progress // nil unless the bar is visible
	bar       *mpb.Bar
	hideCount int // the number of hide calls without a matching unhide call
}

// barStatus is the content of the progress bar. It is immutable.
type barStatus struct {
	job            *pb.Job
	activity       *pb.Activity // a step such as an upload, shown instead of the job's progress; may be nil
	timerStartedAt time.Time    // when the activity started, or else when the job's status was last updated
	isCancelling   bool
	waitReason     string // why the job is waiting; empty if it isn't
}

// newProgressBar returns a progress bar that draws on the given file. The bar stays hidden if the
// caller doesn't want it, or if the file is not a terminal.
func newProgressBar(to *os.File, wanted bool) *progressBar {
	p := &progressBar{out: to, enabled: wanted && term.IsTerminal(int(to.Fd()))}
	p.status.Store(&barStatus{})
	return p
}

func (p *progressBar) setJob(job *pb.Job) {
	p.update(func(s *barStatus) {
		s.job = job
		s.activity = nil
		s.timerStartedAt = time.Now()
		if !job.GetStats().GetWaiting() {
			s.waitReason = ""
		}
	})
}

func (p *progressBar) setActivity(activity *pb.Activity) {
	p.update(func(s *barStatus) {
		if activity.GetKind() == pb.ActivityKind_ACTIVITY_KIND_CANCELLING {
			s.isCancelling = true
			return
		}
		if activity.GetKind() != s.activity.GetKind() {
			s.timerStartedAt = time.Now()
		}
		s.activity = activity
	})
}

func (p *progressBar) setWaitReason(reasons string) {
	p.update(func(s *barStatus) { s.waitReason = reasons })
}

// update applies the given change to the bar's status. The first update starts a timer that shows the
// bar after barShowDelay.
func (p *progressBar) update(change func(*barStatus)) {
	p.mu.Lock()
	defer p.mu.Unlock()
	status := *p.status.Load()
	change(&status)
	p.status.Store(&status)
	if p.enabled && p.showTimer == nil {
		p.showTimer = time.AfterFunc(barShowDelay, p.show)
	}
	p.refreshProgress()
}

func (p *progressBar) show() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.hideCount > 0 || p.renderer != nil {
		return
	}
	if isInTerminalBackground(p.out) {
		p.showTimer.Reset(barShowDelay) // try again later, in case the user brings the job to the foreground
		return
	}

	p.renderer = mpb.New(mpb.WithOutput(p.out), mpb.WithWidth(barWidth), mpb.WithRefreshRate(100*time.Millisecond))
	p.bar = p.renderer.New(0, mpb.BarStyle(),
		mpb.BarRemoveOnComplete(),
		mpb.BarBtmExtender(p.runningProgramRows()...),
		mpb.PrependDecorators(decor.Any(func(decor.Statistics) string { return p.status.Load().headline() + " " })),
		mpb.AppendDecorators(decor.Any(func(s decor.Statistics) string {
			return p.status.Load().formatStats(s.AvailableWidth, time.Now())
		})))
	p.refreshProgress()
}

// refreshProgress sets the bar to the current progress, if the bar is visible. It adds 1 to the total, because
// the mpb library removes a bar that reaches its total. The bar must stay until p.hide is called.
func (p *progressBar) refreshProgress() {
	if p.bar != nil {
		done, total := p.status.Load().progress()
		p.bar.SetTotal(total+1, false)
		p.bar.SetCurrent(done)
	}
}

// runningProgramRows returns the rows below the bar, each of which shows the latest line of one running program. They
// fill at most two thirds of the terminal, and unused rows take no space.
func (p *progressBar) runningProgramRows() (rows []mpb.BarFiller) {
	_, height, _ := term.GetSize(int(p.out.Fd()))
	for i := range min(protocol.MaxReportedPrograms, height*2/3) {
		rows = append(rows, mpb.BarFillerFunc(func(to io.Writer, s decor.Statistics) (err error) {
			if programs := p.status.Load().job.GetStats().GetPrograms(); i < len(programs) {
				_, err = fmt.Fprintln(to, formatProgramRow(programs[i], s.AvailableWidth))
			}
			return err
		}))
	}
	return rows
}

// formatProgramRow describes a running program in one line that is narrower than the terminal.
func formatProgramRow(p *pb.RunningProgram, width int) string {
	text := strings.ReplaceAll(p.GetLine(), "\t", " ")
	if p.GetAwaitedChild() != "" {
		text = "waits for a child (" + p.GetAwaitedChild() + ")"
	}
	if p.GetInput() != "" {
		text = view.Truncate(p.GetInput(), max(width/3, 1)) + ": " + text
	}
	return runewidth.Truncate("  "+view.Sanitize(text), width-1, "…")
}

// hide removes the bar until unhide is called.
func (p *progressBar) hide() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.hideCount++
	if p.renderer != nil {
		p.bar.Abort(true)
		p.renderer.Wait()
		p.renderer = nil
		p.bar = nil
	}
}

// unhide lets the bar come back after barShowDelay.
func (p *progressBar) unhide() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.hideCount--
	if p.showTimer != nil {
		p.showTimer.Reset(barShowDelay)
	}
}

// maxPipeBytesHidingBar is how many bytes of a result can be written to a pipe before the bar stops hiding for each
// write. A short result may end up on the terminal, as with `| grep`, where it would collide with the bar. A longer
// result probably goes to a file.
const maxPipeBytesHidingBar = 1 << 20

// hideWhileWriting returns a writer for a job's result. If the result may appear on the terminal, the writer hides the
// bar while it writes.
func (p *progressBar) hideWhileWriting(to *os.File) io.Writer {
	switch info, err := to.Stat(); {
	case p == nil || !p.enabled || err != nil: // there is no bar, or the kind of file is unknown
	case term.IsTerminal(int(to.Fd())):
		return &barHidingWriter{bar: p, out: to, bytesUntilPassthrough: math.MaxInt64}
	case info.Mode()&os.ModeNamedPipe != 0:
		return &barHidingWriter{bar: p, out: to, bytesUntilPassthrough: maxPipeBytesHidingBar}
	}
	return to
}

// barHidingWriter is a writer that hides the bar while a line is incomplete. Otherwise, redrawing the bar would erase
// the partial line.
type barHidingWriter struct {
	bar                   *progressBar
	out                   *os.File
	bytesUntilPassthrough int64 // after this many more bytes, writes no longer hide the bar
	isMidLine             bool
}

func (w *barHidingWriter) Write(text []byte) (int, error) {
	if w.bytesUntilPassthrough <= 0 || len(text) == 0 {
		return w.out.Write(text)
	}

	// Each hide is matched by one unhide, which comes after the write that completes the line.
	if !w.isMidLine {
		w.bar.hide()
	}
	w.bytesUntilPassthrough -= int64(len(text))
	w.isMidLine = w.bytesUntilPassthrough > 0 && text[len(text)-1] != '\n'
	if !w.isMidLine {
		defer w.bar.unhide()
	}
	return w.out.Write(text)
}

// Write prints text above the bar. If the bar is not visible, the text goes straight to the underlying
// file.
func (p *progressBar) Write(text []byte) (int, error) {
	p.mu.Lock()
	renderer := p.renderer
	p.mu.Unlock()
	if renderer != nil {
		if n, err := renderer.Write(text); err == nil {
			return n, nil
		}
	}
	return p.out.Write(text)
}

// progress returns the amount of finished work and the total amount. During an activity such as an
// upload, both numbers count bytes. Otherwise they measure the job's progress.
func (s *barStatus) progress() (done, total int64) {
	if s.activity != nil {
		return min(s.activity.GetBytesDone(), s.activity.GetBytesTotal()), s.activity.GetBytesTotal()
	}
	return s.job.GetStats().GetPositionsDone(), s.job.GetStats().GetPositionsTotal()
}

// headline returns the text to the left of the bar.
func (s *barStatus) headline() string {
	inputs := strings.Replace(view.Sanitize(strings.Join(s.activity.GetInputs(), ", ")), runner.StdinPath, "standard input", 1)

	switch kind := s.activity.GetKind(); {
	case kind == pb.ActivityKind_ACTIVITY_KIND_READING_PIPES && inputs == "standard input":
		return "reading standard input: " + view.FormatBytes(s.activity.GetBytesDone()) + " (if it never ends, add --follow)"
	case kind == pb.ActivityKind_ACTIVITY_KIND_READING_PIPES:
		return "reading " + inputs + ": " + view.FormatBytes(s.activity.GetBytesDone())
	case s.isCancelling:
		return "cancelling"
	case kind == pb.ActivityKind_ACTIVITY_KIND_UPLOADING || s.job.GetUploading():
		return "uploading"
	case s.job.GetPaused():
		return "paused"
	case s.waitReason != "":
		return "waiting"
	case s.job.GetState() == pb.JobState_JOB_STATE_UNSPECIFIED, s.job.GetState() == pb.JobState_JOB_STATE_PLANNING:
		return "planning"
	case s.job.GetState() == pb.JobState_JOB_STATE_COMMITTING:
		return "moving files into place"
	}
	return fmt.Sprintf("%4s", cmp.Or(view.FormatPercentDone(s.job), "following"))
}

// formatStats returns the statistics to the right of the bar, such as the speed and the time left. It drops
// the least important statistics until the text fits in the available width.
func (s *barStatus) formatStats(width int, now time.Time) string {
	var parts []string
	switch {
	case s.activity.GetKind() == pb.ActivityKind_ACTIVITY_KIND_UPLOADING:
		parts = s.formatUploadStats(now.Sub(s.timerStartedAt))
	case s.activity != nil || s.job == nil:
		return ""
	default:
		parts = s.formatJobStats(now.Sub(s.timerStartedAt))
	}

	if width >= minLineWidthForBar {
		width -= minBarWidth + 2 // leave room for the bar and its brackets
	}
	for len(parts) > 1 && len(strings.Join(parts, "  ")) > width-1 {
		// Drop the second-to-last part. The last part shows the time, and always stays.
		parts = slices.Delete(parts, len(parts)-2, len(parts)-1)
	}
	text := strings.Join(parts, "  ")
	if s.waitReason != "" {
		text = view.Truncate(text, max(width-1, view.MinTruncatedWidth))
	}
	return " " + text
}

// formatUploadStats returns two texts about an upload: the bytes sent so far, and the estimated time
// left. Until an estimate is possible, the second text is the elapsed time.
func (s *barStatus) formatUploadStats(elapsed time.Duration) []string {
	done, total := s.progress()
	sent := view.FormatBytes(done) + " of " + view.FormatBytes(total)
	if done == 0 || elapsed < time.Second {
		return []string{sent, formatSeconds(elapsed)}
	}
	remaining := time.Duration(float64(elapsed) * float64(total-done) / float64(done))
	return []string{sent, formatSeconds(remaining) + " left"}
}

// formatJobStats returns the job's statistics for the progress bar, most important first. They end with the
// remaining or elapsed time. The parameter age is the time since the job's last progress event.
func (s *barStatus) formatJobStats(age time.Duration) []string {
	stats := s.job.GetStats()
	if s.waitReason != "" {
		return []string{s.waitReason}
	}
	speed := view.FormatSpeed(stats)
	if stats.GetStatus() != "" {
		return []string{strings.TrimPrefix(speed+", "+view.Sanitize(stats.GetStatus()), ", ")}
	}

	var parts []string
	items := stats.GetItems()
	if items.GetDone() > 0 || items.GetTotal() > 0 {
		parts = append(parts, view.FormatItemProgress(stats))
	}
	if stats.GetRetries() > 0 {
		parts = append(parts, view.FormatCount(stats.GetRetries(), "retry", "retries"))
	}

	if speed != "" {
		parts = append(parts, speed)
	}
	if bytes := int64(stats.GetBytesPerSecond()); bytes > 0 && items.GetUnit() != protocol.UnitInvocation {
		parts = append(parts, view.FormatBytes(bytes)+"/s")
	}
	if left, isKnown := view.TimeLeft(stats, age); isKnown {
		return append(parts, left.String()+" left")
	}
	return append(parts, formatSeconds(stats.GetElapsed().AsDuration()+age))
}

// formatSeconds formats a duration in whole seconds.
func formatSeconds(d time.Duration) string { return d.Round(time.Second).String() }
