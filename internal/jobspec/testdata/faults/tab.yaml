source:
	files: [a.txt]
