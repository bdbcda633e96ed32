package workv1

// CallsProgram reports whether the stage's calls are runs of a program.
func (s *StagePlan) CallsProgram() bool {
	step := int(s.GetCalls().GetStep())
	return step < len(s.GetSteps()) && s.Steps[step].GetCommand().GetEach()
}
