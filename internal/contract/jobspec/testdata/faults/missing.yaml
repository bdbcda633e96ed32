name: nothing else
delay:
