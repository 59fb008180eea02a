"""Sends notifications of events and problems to phones, mailboxes and web servers."""
